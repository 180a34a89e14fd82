//! ADD: a PUT with the flag [`ADD`](OperationFlags::ADD), which increments a linearizable key.
//!
//! The value of the request is the delta, and the context of the reply is the sum. Both are signed and take 8 bytes.
//!
//! Invariant: a decoded ADD has a delta, and no condition or context.

use super::Put;
use crate::codec::Malformed;
use crate::fields::OperationFlags;
use crate::request::Refusal;
use crate::response::WriteInfo;

impl Put<'_> {
    /// The amount to add, if the put is an ADD. Its `value` must then not be stored.
    #[inline]
    #[must_use]
    pub fn delta(&self) -> Option<i64> {
        if !self.options.flags.has(OperationFlags::ADD) {
            return None;
        }
        Some(i64::from_le_bytes(*self.value.side_by_side().first_chunk()?))
    }
}

impl WriteInfo<'_> {
    /// The new value in the reply to an ADD.
    ///
    /// # Errors
    /// [`Malformed`] when the reply contains none.
    pub fn sum(&self) -> Result<i64, Malformed> {
        let bytes = self.context.try_into().map_err(|_| Malformed("sum is not 8 bytes"))?;
        Ok(i64::from_le_bytes(bytes))
    }
}

/// Checks the fixed part of an ADD.
pub(crate) fn check(flags: OperationFlags, value_size: u32) -> Result<(), Refusal> {
    let allowed = [
        OperationFlags::ADD,
        OperationFlags::TTL,
        OperationFlags::DIRECT,
        OperationFlags::ONCE,
        OperationFlags::REPEATED,
    ];
    if !allowed.into_iter().fold(OperationFlags::CHOICES, OperationFlags::with).has(flags) {
        return Err(Refusal::bad("ADD with a condition, a context or bounds"));
    }
    if value_size != 8 {
        return Err(Refusal::bad("delta of ADD is not 8 bytes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_model::{NamespaceId, Token};

    use super::*;
    use crate::batch::{self, Batch};
    use crate::{Condition, DecodeContext, OnceId, Operation, Status, Ttl, WriteOptions};

    const CONTEXT: DecodeContext = DecodeContext {
        hash_seed: 1,
        value_size_max: 99,
        batch_count_max: 9,
        message_size_max: 999,
    };

    fn add<'a>(value: &'a [u8], options: WriteOptions<'a>) -> Operation<'a> {
        let options = WriteOptions { flags: OperationFlags::ADD, ..options };
        let (token, namespace, ttl) = (Token::MIN, NamespaceId(1), Ttl::Millis(5));
        Operation::Put(Put { token, namespace, key: b"k", value: value.into(), ttl, options })
    }

    fn delta(operation: Operation<'_>) -> Result<Option<i64>, Status> {
        let mut body = Vec::new();
        operation.encode(&mut body);
        match Operation::decode_body(&body, &CONTEXT).map_err(|it| it.status)? {
            Operation::Put(put) => Ok(put.delta()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn add_keeps_its_delta() {
        for sent in [i64::MIN, -1, 0, i64::MAX] {
            for once in [None, Some(OnceId { client: 1, number: 1 })] {
                let options = WriteOptions { once, ..WriteOptions::default() };
                assert_eq!(delta(add(&sent.to_le_bytes(), options)), Ok(Some(sent)));
            }
        }
    }

    #[test]
    fn add_is_refused_with_other_fields_or_in_a_batch() {
        let plain = WriteOptions::default();
        for invalid in [
            add(&[0; 7], plain),
            add(&[0; 9], plain),
            add(&[0; 8], WriteOptions { condition: Condition::IfAbsent, ..plain }),
            add(&[0; 8], WriteOptions { context: Some(b"c"), ..plain }),
        ] {
            assert_eq!(delta(invalid), Err(Status::BAD_REQUEST), "{invalid:?}");
        }
        let mut body = Vec::new();
        batch::encode(&[add(&[0; 8], plain)], &mut body);
        assert_eq!(Batch::decode(&body, &CONTEXT).unwrap_err().status, Status::UNSUPPORTED);
    }
}
