//! The attributes that are lists: `ATTR+=` and `ATTR-=`, and the items that `ATTR=` drops.

use super::{GuestFile, Mount, SpecChanges, VmSpec};
use crate::job::spec::JobSecret;
use crate::network::EgressRule;
use crate::rules::{RULES_CALLS, RULES_SWEEPS};
use crate::vm::device::NicSpec;
use crate::{AllowRule, HealthCheck, PortForward};
use blixard_text::attrs::{is_repeatable, quote, without_list_operator};
use blixard_text::{Attr, Refusal};
use blixard_util::added;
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
    /// The labels that were given with a value, each with the [`Item::with_value`] that its item must have.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    expected: Vec<(String, String)>,
}

struct List {
    attribute: &'static str,
    /// `ATTR+`.
    adding_key: &'static str,
    /// The labels of the items that a `set` gives.
    given: fn(&SpecChanges) -> Vec<String>,
    /// Likewise, their labels and values, for the items that have one.
    values: fn(&SpecChanges) -> Vec<(String, String)>,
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
            values: |changes| values(changes.$($field).+.as_deref().unwrap_or_default()),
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
        let mut additions: Vec<Attr> = Vec::new();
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
            let mut new = ListEdit { attribute: name.to_owned(), removed: Vec::new(), expected: Vec::new() };
            if attr.key == list.adding_key {
                add_word(&mut additions, plain);
            } else if let Some(named) = list.whole_items_in(&plain) {
                new.removed = (list.given)(&named);
                new.expected = (list.values)(&named);
            } else {
                new.removed.push(text.clone());
            }
            match self.list_edits.iter_mut().find(|edit| edit.attribute == name) {
                Some(edit) => {
                    edit.removed.extend(new.removed);
                    edit.expected.extend(new.expected);
                }
                None => self.list_edits.push(new),
            }
        }
        VmSpec::ATTRIBUTES.parse_given(self, &additions)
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

/// A list with commas takes only one word, so its later words are joined to the first.
fn add_word(words: &mut Vec<Attr>, new: Attr) {
    if !is_repeatable(&new.key)
        && let Some(first) = words.iter_mut().find(|word| word.key == new.key)
        && let (Some(items), Some(more)) = (&mut first.value, &new.value)
    {
        items.push(',');
        items.push_str(more);
    } else {
        words.push(new);
    }
}

impl List {
    /// None unless the value has whole items. It may then be an alias.
    fn whole_items_in(&self, attr: &Attr) -> Option<SpecChanges> {
        let mut parsed = SpecChanges::default();
        VmSpec::ATTRIBUTES.parse_given(&mut parsed, slice::from_ref(attr)).ok()?;
        Some(parsed).filter(|parsed| !(self.given)(parsed).is_empty())
    }
}

impl ListEdit {
    /// The rules that it needs.
    pub(super) fn since(&self) -> u8 {
        if self.expected.is_empty() { RULES_CALLS } else { RULES_SWEEPS }
    }

    fn apply<T: Item>(&self, old: &[T], additions: &[T], kind: Kind) -> Result<Vec<T>, Refusal> {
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
        for (label, value) in &self.expected {
            // The user means another item, or has missed a change. The message has neither value, as both are private.
            if old.iter().any(|item| item.label() == *label && item.with_value().as_ref() != Some(value)) {
                return Err(Refusal::not_found(format!(
                    "the item of {attribute}-= was not found: the one of that name has another value; give only its \
                     name to remove it"
                )));
            }
        }
        for new in additions {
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
        for name in &self.removed {
            let value = self.expected.iter().find(|(label, _)| label == name).map(|(_, value)| value);
            write!(f, " {}-={}", self.attribute, quote(value.unwrap_or(name)))?;
        }
        Ok(())
    }
}

fn values<T: Item>(items: &[T]) -> Vec<(String, String)> {
    items.iter().filter_map(|item| Some((item.label(), item.with_value()?))).collect()
}

fn dropped<T: Item>(old: &[T], new: Option<&[T]>) -> Vec<String> {
    let is_kept = |item: &T| new.unwrap_or(old).iter().any(|other| item.is_replaced_by(other));
    old.iter().filter(|item| !is_kept(item)).map(Item::label).collect()
}

/// The state machine compares labels, values and aliases, so a change to them needs new rules.
trait Item: Clone + PartialEq {
    /// Names it in messages and in `ATTR-=`.
    fn label(&self) -> String;

    /// The item as `ATTR-=` takes it with its value, if the label is only its name.
    fn with_value(&self) -> Option<String> {
        None
    }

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

    fn with_value(&self) -> Option<String> {
        let (name, value) = self;
        let operator = if value.contains('\n') { ":=" } else { "=" };
        Some(format!("{name}{operator}{value}"))
    }
}

impl Item for JobSecret {
    fn label(&self) -> String {
        self.variable.clone()
    }

    fn with_value(&self) -> Option<String> {
        Some(format!("{}:{}", self.variable, self.name))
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

    fn with_value(&self) -> Option<String> {
        Some(format!("{},pool={}", self.name, self.pool))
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
