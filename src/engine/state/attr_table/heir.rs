//! Inheritance: the attributes that an object's copies, its children and its next owner get.

use super::{Attribute, Table};

/// An object that takes its attributes from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Heir {
    Clone,
    Fork,
    /// A fork that a guest has asked for. It also lacks all that a fork lacks.
    GuestsFork,
    /// A new VM from a backup.
    Restore,
    /// A restored VM that runs beside its source, and must neither be reached nor be taken for it.
    Trial,
    /// A new VM that a guest creates. It inherits only the attributes that ask for it.
    Child,
    /// The same VM after `set owner=`.
    NewOwner,
}

impl<S, C> Attribute<S, C> {
    pub(crate) const fn dropped_by(self, heirs: &'static [Heir]) -> Self {
        Attribute { dropped_by: heirs, ..self }
    }

    /// Gives a guest's new VMs the guest's own value.
    pub(crate) const fn binds_children(self) -> Self {
        Attribute { binds_children: true, ..self }
    }

    fn passes_to(&self, heir: Heir) -> bool {
        if heir == Heir::Child { self.binds_children } else { !self.dropped_by.contains(&heir) }
    }
}

impl<S: Default + Clone, C: Default> Table<S, C> {
    /// Whether the heir lacks this attribute of its source.
    pub(crate) fn is_dropped(&self, name: &str, heir: Heir) -> bool {
        self.0.iter().any(|row| row.name == name && !row.passes_to(heir))
    }

    /// The source's spec, with the defaults of the attributes that the heir does not inherit.
    pub(crate) fn inherited(&self, source: &S, heir: Heir) -> S {
        self.inherited_over(source, heir, &S::default())
    }

    /// Like [`Table::inherited`], with the heir's own values in place of the defaults.
    pub(crate) fn inherited_over(&self, source: &S, heir: Heir, own: &S) -> S {
        let mut spec = source.clone();
        for (row, field) in self.spec_fields() {
            if !row.passes_to(heir) && field.differs(&spec, own) {
                field.copy(&mut spec, own);
            }
        }
        spec
    }
}
