//! The shape of an item (see [`crate::shapes`]). It comes from rustdoc's own types, because
//! `public-api` tells neither whether members are hidden nor whether they have a default.
//!
//! A shape lists all members of an exhaustive type, or the required members of a trait, as in
//! `struct { x, y }`. Adding such a member breaks the users of the item.

use rustdoc_types::{Attribute, Crate, Id, Item, ItemEnum, StructKind, VariantKind};

/// The shape of an item, or `None` if members can be added to it without breaking its users, or if
/// it is a kind of item without members.
pub(super) fn describe(id: Id, library: &Crate) -> Option<String> {
    let item = library.index.get(&id)?;
    if item.attrs.contains(&Attribute::NonExhaustive) {
        return None;
    }

    let format_all = |members: &[Id]| format_members(members, library, |_| true);
    match &item.inner {
        ItemEnum::Struct(inner) => match &inner.kind {
            StructKind::Unit => Some("struct".to_owned()),
            StructKind::Tuple(fields) => Some(format!("struct {}", format_tuple_fields(fields)?)),
            StructKind::Plain {
                fields,
                has_stripped_fields,
            } => (!has_stripped_fields).then(|| format!("struct {}", format_all(fields))),
        },
        ItemEnum::Variant(inner) => match &inner.kind {
            VariantKind::Plain => Some("variant".to_owned()),
            VariantKind::Tuple(fields) => Some(format!("variant {}", format_tuple_fields(fields)?)),
            VariantKind::Struct {
                fields,
                has_stripped_fields,
            } => (!has_stripped_fields).then(|| format!("variant {}", format_all(fields))),
        },
        ItemEnum::Enum(inner) if inner.has_stripped_variants => Some(format!(
            "enum {} with hidden variants",
            format_all(&inner.variants)
        )),
        ItemEnum::Enum(inner) => Some(format!("enum {}", format_all(&inner.variants))),
        ItemEnum::Trait(inner) => Some(format!(
            "trait {}",
            format_members(&inner.items, library, is_required)
        )),
        _ => None,
    }
}

/// Formats the names of members as `{ a, b }`. They are sorted, because programs do not depend on
/// their order.
fn format_members(members: &[Id], library: &Crate, is_listed: fn(&Item) -> bool) -> String {
    let members = members.iter().filter_map(|id| library.index.get(id));
    let listed = members.filter(|member| is_listed(member));
    let mut names = Vec::from_iter(listed.filter_map(|member| member.name.as_deref()));
    if names.is_empty() {
        return "{}".to_owned();
    }
    names.sort_unstable();
    format!("{{ {} }}", names.join(", "))
}

/// Formats tuple fields as `(_, _)`. Returns `None` if a field is private or hidden.
fn format_tuple_fields(fields: &[Option<Id>]) -> Option<String> {
    let are_public = fields.iter().all(Option::is_some);
    are_public.then(|| format!("({})", vec!["_"; fields.len()].join(", ")))
}

/// Whether a member of a trait has no default, so that implementations must define it.
fn is_required(member: &Item) -> bool {
    match &member.inner {
        ItemEnum::Function(function) => !function.has_body,
        ItemEnum::AssocConst { value, .. } => value.is_none(),
        ItemEnum::AssocType { type_, .. } => type_.is_none(),
        _ => false,
    }
}
