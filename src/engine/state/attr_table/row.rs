//! One row of an attribute table.

use super::{Field, Heir};

/// One attribute. Build it with [`row`].
pub(crate) struct Attribute<S: 'static, C: 'static> {
    pub(super) name: &'static str,
    pub(super) storage: Storage<S, C>,
    pub(super) help: &'static str,
    pub(super) json_key: Option<&'static str>,
    pub(super) default: DefaultDoc,
    /// The rules that introduced it; None if the first release had it.
    pub(super) since: Option<u8>,
    pub(super) needs_restart: bool,
    pub(super) is_private: bool,
    pub(super) dropped_by: &'static [Heir],
    pub(super) binds_children: bool,
}

/// Where an attribute's value is stored.
pub(crate) enum Storage<S: 'static, C: 'static> {
    /// In the spec. Only `new` takes it.
    Fixed(&'static dyn Field<S>),
    /// In the spec. `set` takes it too, and stores it in `change` until `apply` copies it to the spec.
    Settable { spec: &'static dyn Field<S>, change: &'static dyn Field<C>, apply: fn(&mut S, &C) },
    /// In the request. Routing decides the value in the spec.
    Routable { spec: &'static dyn Field<S>, request: &'static dyn Field<C> },
    /// In no field of its own, like `name=` and `id=`. The table only lists it, and the caller parses it.
    External { form: &'static str, is_settable: bool },
}

/// How the documentation states an attribute's default.
#[derive(Clone, Copy)]
pub(super) enum DefaultDoc {
    /// As the field's default value, if that prints anything.
    Field,
    Text(&'static str),
    Omitted,
}

/// A row for an attribute of the first release, whose JSON key is its name. `help` is a list of clauses separated by
/// semicolons; the bounds and the default are added to it.
pub(crate) const fn row<S, C>(name: &'static str, storage: Storage<S, C>, help: &'static str) -> Attribute<S, C> {
    Attribute {
        name,
        storage,
        help,
        json_key: Some(name),
        default: DefaultDoc::Field,
        since: None,
        needs_restart: false,
        is_private: false,
        dropped_by: &[],
        binds_children: false,
    }
}

impl<S, C> Attribute<S, C> {
    /// Sets the rules that introduced the attribute. Every attribute added after the first release needs this.
    pub(crate) const fn since(self, rules: u8) -> Self {
        Attribute { since: Some(rules), ..self }
    }

    pub(crate) const fn json_key(self, key: &'static str) -> Self {
        Attribute { json_key: Some(key), ..self }
    }

    /// Leaves the attribute out of the JSON, because another row shows the same field.
    pub(crate) const fn without_json(self) -> Self {
        Attribute { json_key: None, ..self }
    }

    /// Documents a default that is not simply the field's default value.
    pub(crate) const fn default_text(self, text: &'static str) -> Self {
        Attribute { default: DefaultDoc::Text(text), ..self }
    }

    /// Documents no default, because the attribute is required.
    pub(crate) const fn without_default(self) -> Self {
        Attribute { default: DefaultDoc::Omitted, ..self }
    }

    /// Lists a change under `next-start` in the status of a running VM.
    pub(crate) const fn at_next_start(self) -> Self {
        Attribute { needs_restart: true, ..self }
    }

    /// Leaves its value out of `next-start`, which every user can read.
    pub(crate) const fn private(self) -> Self {
        Attribute { is_private: true, ..self }
    }

    pub(super) const fn is_settable(&self) -> bool {
        matches!(self.storage, Storage::Settable { .. } | Storage::External { is_settable: true, .. })
    }

    pub(super) fn spec_field(&self) -> Option<&'static dyn Field<S>> {
        match self.storage {
            Storage::Fixed(spec) | Storage::Settable { spec, .. } | Storage::Routable { spec, .. } => Some(spec),
            Storage::External { .. } => None,
        }
    }

    pub(super) fn given_field(&self) -> Option<&'static dyn Field<C>> {
        match self.storage {
            Storage::Settable { change: field, .. } | Storage::Routable { request: field, .. } => Some(field),
            Storage::Fixed(_) | Storage::External { .. } => None,
        }
    }
}
