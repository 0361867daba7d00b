//! The attributes that are lists: `ATTR+=` and `ATTR-=`, and the items that `ATTR=` drops.

use super::{GuestFile, Mount, SpecChanges, VmSpec};
use crate::job::spec::JobSecret;
use crate::network::EgressRule;
use crate::vm::device::NicSpec;
use crate::{AllowRule, HealthCheck, PortForward};
use blixard_text::attrs::{quote, without_list_operator};
use blixard_text::{Attr, Refusal};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU16;
use std::slice;

/// Changes a list in place. The attribute's own field in [`SpecChanges`] then has the items to add.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListEdit {
    pub(super) attribute: String,
    /// Each is a label or an alias of an item.
    removed: Vec<String>,
}

struct List {
    attribute: &'static str,
    /// `ATTR+`.
    adding_key: &'static str,
    /// The labels of the items that a `set` gives.
    given: fn(&SpecChanges) -> Vec<String>,
    /// The labels of the items that a replacement drops.
    dropped: fn(&VmSpec, &SpecChanges) -> Vec<String>,
    /// Turns the items to add into the whole new list.
    resolve: fn(&VmSpec, &mut SpecChanges, &ListEdit) -> Result<(), Refusal>,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Ordered,
    Sorted,
    /// Firewall rules: an empty list permits everything.
    Rules,
}

macro_rules! list {
    ($attribute:literal, $($field:ident).+, $kind:expr) => {
        List {
            attribute: $attribute,
            adding_key: concat!($attribute, "+"),
            given: |changes| changes.$($field).+.as_deref().unwrap_or_default().iter().map(Item::label).collect(),
            dropped: |old, changes| dropped(&old.$($field).+, changes.$($field).+.as_deref()),
            resolve: |old, changes, edit| {
                let items = edit.apply(&old.$($field).+, changes.$($field).+.as_deref().unwrap_or_default(), $kind)?;
                changes.$($field).+ = Some(items.into_iter().collect());
                Ok(())
            },
        }
    };
}

const LISTS: &[List] = &[
    list!("labels", constraints.labels, Kind::Sorted),
    list!("publish", publish, Kind::Ordered),
    list!("ssh-key", ssh_keys, Kind::Ordered),
    list!("allow", allow, Kind::Rules),
    list!("check", checks, Kind::Ordered),
    list!("tags", tags, Kind::Sorted),
    list!("users", users, Kind::Sorted),
    list!("nic", nics, Kind::Ordered),
    list!("egress", egress, Kind::Rules),
    list!("env", service.env, Kind::Sorted),
    list!("secret", service.secrets, Kind::Ordered),
    list!("mount", service.mounts, Kind::Ordered),
    list!("file", service.files, Kind::Ordered),
    list!("after", service.after, Kind::Ordered),
    list!("http", serving.http, Kind::Ordered),
    list!("host", serving.hosts, Kind::Ordered),
    list!("cors", serving.cors, Kind::Ordered),
    list!("hostdev", hostdevs, Kind::Ordered),
];

impl SpecChanges {
    /// Parses the words `ATTR+=` and `ATTR-=` of a line, and skips the others.
    pub fn parse_list_edits(&mut self, attrs: &[Attr]) -> Result<(), Refusal> {
        for attr in attrs.iter().filter(|attr| attr.key != without_list_operator(&attr.key)) {
            let list = list_named(without_list_operator(&attr.key))?;
            let name = list.attribute;
            if attrs.iter().any(|other| other.key == name) {
                return Err(Refusal::invalid(format!("invalid {}=: {name}= replaces the list; give one", attr.key)));
            }
            let Some(text) = attr.value.as_ref().filter(|text| !text.is_empty()) else {
                return Err(Refusal::invalid(format!("invalid {}=: name an item; {name}= empties the list", attr.key)));
            };
            let plain = Attr { key: name.to_owned(), ..attr.clone() };
            let mut removed = Vec::new();
            if attr.key == list.adding_key {
                VmSpec::ATTRIBUTES.parse_given(self, slice::from_ref(&plain))?;
            } else {
                removed = list.labels_in(&plain).unwrap_or_else(|| vec![text.clone()]);
            }
            match self.list_edits.iter_mut().find(|edit| edit.attribute == name) {
                Some(edit) => edit.removed.extend(removed),
                None => self.list_edits.push(ListEdit { attribute: name.to_owned(), removed }),
            }
        }
        Ok(())
    }

    /// The same changes to this spec, with whole lists in place of the edits.
    pub(crate) fn resolved(&self, old: &VmSpec) -> Result<Cow<'_, SpecChanges>, Refusal> {
        if self.list_edits.is_empty() {
            return Ok(Cow::Borrowed(self));
        }
        let mut whole = SpecChanges { list_edits: Vec::new(), ..self.clone() };
        for edit in &self.list_edits {
            (list_named(&edit.attribute)?.resolve)(old, &mut whole, edit)?;
        }
        Ok(Cow::Owned(whole))
    }

    pub(crate) fn edits_list(&self, attribute: &str) -> bool {
        self.list_edits.iter().any(|edit| edit.attribute == attribute)
    }

    /// Each list that these changes replace with other items, and the labels of the items that it loses.
    pub(crate) fn dropped_items(&self, old: &VmSpec) -> Vec<(&'static str, Vec<String>)> {
        // An empty value asks for the removal.
        let replaced = LISTS.iter().filter(|list| !self.edits_list(list.attribute) && !(list.given)(self).is_empty());
        let mut dropped = Vec::from_iter(replaced.map(|list| (list.attribute, (list.dropped)(old, self))));
        dropped.retain(|(_, labels)| !labels.is_empty());
        dropped
    }

    /// `ATTR+` if the attribute's items are added.
    pub(super) fn key_of(&self, attribute: &'static str) -> &'static str {
        // The audit trail asks this for every attribute of every `set`, and few of those edit a list.
        if self.list_edits.is_empty() {
            return attribute;
        }
        let edited = LISTS.iter().find(|list| list.attribute == attribute && self.edits_list(attribute));
        edited.map_or(attribute, |list| list.adding_key)
    }
}

fn list_named(attribute: &str) -> Result<&'static List, Refusal> {
    LISTS.iter().find(|list| list.attribute == attribute).ok_or_else(|| {
        let lists = Vec::from_iter(LISTS.iter().map(|list| list.attribute)).join(", ");
        Refusal::invalid(format!("invalid {attribute}: give it with =; only these lists take += and -=: {lists}"))
    })
}

impl List {
    /// None unless the value has whole items. It may then be an alias.
    fn labels_in(&self, attr: &Attr) -> Option<Vec<String>> {
        let mut parsed = SpecChanges::default();
        VmSpec::ATTRIBUTES.parse_given(&mut parsed, slice::from_ref(attr)).ok()?;
        Some((self.given)(&parsed)).filter(|labels| !labels.is_empty())
    }
}

impl ListEdit {
    fn apply<T: Item>(&self, old: &[T], added: &[T], kind: Kind) -> Result<Vec<T>, Refusal> {
        let attribute = &self.attribute;
        let mut items = old.to_vec();
        for name in &self.removed {
            let is_named = |item: &T| item.label() == *name || item.has_alias(name);
            // After a typo, the user would believe that a right or a port is gone.
            if !old.iter().any(is_named) {
                return Err(Refusal::not_found(format!("the item of {attribute}-= was not found: see the VM's spec")));
            }
            items.retain(|item| !is_named(item));
        }
        for new in added {
            match items.iter_mut().find(|item| item.is_replaced_by(new)) {
                Some(item) => *item = new.clone(),
                None => items.push(new.clone()),
            }
        }
        if kind == Kind::Rules && items.is_empty() {
            return Err(Refusal::invalid(format!(
                "invalid {attribute}-=: without its last rule, all traffic would pass; '{attribute}=' asks for that"
            )));
        }
        if kind == Kind::Sorted {
            items.sort_by_cached_key(Item::label);
        }
        Ok(items)
    }
}

/// Its removals, each after a space.
impl fmt::Display for ListEdit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.removed.iter().try_for_each(|name| write!(f, " {}-={}", self.attribute, quote(name)))
    }
}

fn dropped<T: Item>(old: &[T], new: Option<&[T]>) -> Vec<String> {
    let is_kept = |item: &T| new.unwrap_or(old).iter().any(|other| item.is_replaced_by(other));
    old.iter().filter(|item| !is_kept(item)).map(Item::label).collect()
}

/// The state machine compares labels and aliases, so a change to them needs new rules.
trait Item: Clone + PartialEq {
    /// Names it in messages and in `ATTR-=`.
    fn label(&self) -> String;

    fn has_alias(&self, _name: &str) -> bool {
        false
    }

    /// True if the other is the same item, perhaps with new settings.
    fn is_replaced_by(&self, other: &Self) -> bool {
        self.label() == other.label()
    }
}

macro_rules! plain_items {
    ($($type:ty),+) => {$(
        impl Item for $type {
            fn label(&self) -> String {
                self.to_string()
            }
        }
    )+};
}

plain_items!(String, NonZeroU16, PortForward, AllowRule, HealthCheck);

/// A variable, whose value is private.
impl Item for (String, String) {
    fn label(&self) -> String {
        self.0.clone()
    }
}

impl Item for JobSecret {
    fn label(&self) -> String {
        self.variable.clone()
    }
}

/// Its contents are private.
impl Item for GuestFile {
    fn label(&self) -> String {
        self.place.path.clone()
    }
}

impl Item for NicSpec {
    fn label(&self) -> String {
        self.name.clone()
    }
}

impl Item for EgressRule {
    fn label(&self) -> String {
        self.to_string()
    }

    fn is_replaced_by(&self, other: &EgressRule) -> bool {
        self == other || *self == EgressRule::None
    }
}

impl Item for Mount {
    fn label(&self) -> String {
        format!("{}:{}", self.volume, self.path)
    }

    fn has_alias(&self, name: &str) -> bool {
        name == self.volume || name.trim_end_matches('/') == self.path
    }
}
