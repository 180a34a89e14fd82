//! Namespaces of ordered items.
//!
//! Invariant: a namespace gets the items bit of its ID in the change that creates it, and keeps the bit when it is
//! truncated. Its name and its mode never change, so the rules here hold for its whole life.

use annulus_engine::model::NamespaceId;

use crate::metadata::namespaces::{Mode, Refusal, Schema};
use crate::metadata::upgrade::Feature;

/// Makes the namespace that was just added to this copy of the schema one of ordered items.
///
/// # Errors
/// [`Refusal`]; the copy must be discarded.
pub(crate) fn enable_items(schema: &mut Schema, name: &str) -> Result<(), Refusal> {
    let index = schema.index(name)?;
    let namespace = &schema.namespaces[index];
    if name.strip_prefix("redis-").is_some_and(|number| number.parse::<u64>().is_ok()) {
        return Err(Refusal::Invalid(format!(
            "`{name}` is the name of a Redis database, which cannot have ordered items; choose another name"
        )));
    }
    let (feature, kind) = match namespace.mode {
        Mode::Linearizable => (Feature::LinearizableItems, "linearizable namespace"),
        Mode::Lww | Mode::Siblings => (Feature::Items, "namespace"),
    };
    if !schema.has(feature) {
        return Err(Refusal::State(format!(
            "cannot create a {kind} of ordered items: they require format version {required}, and the \
             cluster has version {}; run `annulus finalize` once every node runs this version",
            schema.level,
            required = feature.level()
        )));
    }
    schema.change_id(index, NamespaceId(namespace.id.0 | NamespaceId::ITEMS_BIT));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use annulus_engine::model::rng::Rng;

    use super::*;
    use crate::metadata::compression::Compression;
    use crate::metadata::namespaces::Settings;

    fn create(schema: &Schema, name: &str, mode: Mode) -> Result<Schema, Refusal> {
        let (mut next, settings) =
            (schema.clone(), Settings { mode: Some(mode), ..Settings::default() });
        next.create(name, &settings, Compression::Lz4)?;
        enable_items(&mut next, name).map(|()| next)
    }

    #[test]
    fn items_are_refused_where_they_cannot_work() {
        let mut schema = Schema::new(Compression::Lz4);
        assert!(matches!(create(&schema, "chat", Mode::Lww), Err(Refusal::State(_))));
        schema.raise(Feature::Items.level());
        assert!(create(&schema, "redis-3", Mode::Lww).is_err());
        let mut schema = create(&schema, "chat", Mode::Siblings).unwrap();
        let linearizable = Settings { mode: Some(Mode::Linearizable), ..Settings::default() };
        assert!(schema.set("chat", &linearizable).is_err());
    }

    #[test]
    fn linearizable_items_wait_for_their_format_version() {
        let mut schema = Schema::new(Compression::Lz4);
        schema.raise(Feature::LinearizableItems.level() - 1);
        let refusal = create(&schema, "chat", Mode::Linearizable).unwrap_err();
        assert!(matches!(refusal, Refusal::State(it) if it.contains("`annulus finalize`")));
        schema.raise(Feature::LinearizableItems.level());
        let schema = create(&schema, "chat", Mode::Linearizable).unwrap();
        let chat = schema.by_name("chat").unwrap();
        assert!(chat.id.has_items() && chat.mode == Mode::Linearizable);
        assert_eq!(Schema::decode(&schema.encode(), Path::new("NAMESPACES")).unwrap(), schema);
    }

    #[test]
    fn items_bit_follows_its_namespace_through_all_changes() {
        let (mut schema, mut rng) = (Schema::new(Compression::Lz4), Rng::new(40));
        schema.raise(Feature::Items.level());
        let mut used: BTreeMap<NamespaceId, &str> = BTreeMap::new();
        for _ in 0..600 {
            let name = ["a", "b", "items-a", "items-b"][usize::try_from(rng.below(4)).unwrap()];
            let (before, has_items) = (schema.clone(), name.starts_with("items"));
            match schema.by_name(name) {
                None if has_items => schema = create(&schema, name, Mode::Lww).unwrap(),
                None => drop(schema.create(name, &Settings::default(), Compression::Lz4).unwrap()),
                Some(_) if rng.below(20) == 0 => {
                    schema.drop(name).unwrap();
                    used.values_mut().filter(|it| **it == name).for_each(|it| *it = "");
                }
                Some(_) => schema.truncate(name).unwrap(),
            }
            if let Some(id) = schema.by_name(name).map(|it| it.id) {
                assert!(
                    id.has_items() == has_items && before.is_future(id) && !schema.is_future(id)
                );
                assert!(
                    !before.dropped_ranges([]).iter().any(|it| it.contains(&id))
                        || before.id_ranges.owner(id).is_some()
                );
                assert!(used.keys().all(|other| other.serial() != id.serial()));
                used.insert(id, name);
            }
            let dropped = schema.dropped_ranges([]);
            for (id, owner) in &used {
                assert_eq!(schema.resolve(*id).map_or("", |it| &it.name), *owner);
                assert_eq!(dropped.iter().any(|it| it.contains(id)), schema.get(*id).is_none());
            }
            assert_eq!(Schema::decode(&schema.encode(), Path::new("NAMESPACES")).unwrap(), schema);
        }
    }
}
