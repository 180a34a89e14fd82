//! The causes of errors that reach the Redis front end only as text, from a released function or from Lua.

use crate::request::Arguments;
use crate::table::unknown;

/// Whether an unknown command belongs to a feature of Redis that Annulus lacks, such as lists.
pub(crate) fn is_unsupported_feature(arguments: Arguments<'_>) -> bool {
    unknown(&arguments).contains("': Annulus has no ")
}

/// Whether a string that Lua has raised as an error reports a failed allocation.
pub(crate) fn is_lua_out_of_memory(error: &[u8]) -> bool {
    error == b"not enough memory"
}

#[cfg(test)]
mod tests {
    use crate::request::OwnedArguments;

    use super::*;

    #[test]
    fn unsupported_features_differ_from_unknown_commands() {
        for (name, expected) in [("LPUSH", true), ("bgsave", false), ("explode", false)] {
            let mut arguments = OwnedArguments::default();
            arguments.push(name.as_bytes());
            assert_eq!(is_unsupported_feature(arguments.as_ref()), expected, "{name}");
        }
    }

    #[test]
    fn failed_lua_allocation_is_recognized() {
        let lua = mlua::Lua::new();
        lua.set_memory_limit(1 << 20).unwrap();
        let script = "return select(2, pcall(string.rep, 'x', 2 ^ 24))";
        let error: String = lua.load(script).eval().unwrap();
        assert!(is_lua_out_of_memory(error.as_bytes()), "{error}");
    }
}
