//! What a running restore reports to its caller.

/// Receives what cannot wait for the end of a restore.
pub trait Observer {
    /// A message for the operator.
    fn notice(&self, message: &str);

    /// Stores a sibling that the cluster has refused, because its key has as many as a client may write.
    fn keep_surplus(&self, surplus: &SurplusValue<'_>) -> std::io::Result<()>;
}

/// See [`Observer::keep_surplus`].
#[non_exhaustive]
pub struct SurplusValue<'a> {
    /// Its name in the cluster.
    pub namespace: &'a str,
    /// With an item, its group.
    pub key: &'a [u8],
    pub item: Option<&'a [u8]>,
    pub is_hashed: bool,
    pub value: &'a [u8],
    /// In milliseconds since 2024; 0: never.
    pub expiry_ms: u64,
}
