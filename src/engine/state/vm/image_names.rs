//! Every place in a VM that names an image, for [updates](crate::image::update).

use crate::{Vm, VmSpec};
use std::sync::Arc;

impl Vm {
    /// True if it uses the image, or may return to it through a snapshot.
    pub(crate) fn refers_to_image(&self, name: &str) -> bool {
        let snapshots = &self.volume.snapshots;
        let resumes = self.resume.iter().chain(&self.run.resumed).map(|resume| &resume.memory);
        let memories = snapshots.iter().flat_map(|snapshot| &snapshot.memory).chain(resumes);
        let mut specs = memories.map(|memory| &memory.spec).chain([&self.spec]).chain(&self.run.started_spec);
        let mut boots = snapshots.iter().flat_map(|snapshot| &snapshot.last_boot).chain(&self.last_boot);
        self.uses_image(name)
            || specs.any(|spec| spec.image == name && !spec.is_ejected() || spec.cdrom.as_deref() == Some(name))
            || boots.any(|boot| boot.image() == Some(name))
    }

    pub(crate) fn rename_image(&mut self, old: &str, new: &str) {
        if self.first_image.as_deref() == Some(old) {
            self.first_image = Some(new.into());
        }
        for spec in self.run.started_spec.iter_mut().chain([&mut self.spec]) {
            rename_in_spec(spec, old, new);
        }
        let resumes = self.resume.iter_mut().chain(&mut self.run.resumed).map(|resume| &mut resume.memory);
        for memory in self.volume.snapshots.iter_mut().flat_map(|snapshot| &mut snapshot.memory).chain(resumes) {
            rename_in_spec(&mut Arc::make_mut(memory).spec, old, new);
        }
        let of_snapshots = self.volume.snapshots.iter_mut().flat_map(|snapshot| &mut snapshot.last_boot);
        for boot in of_snapshots.chain(&mut self.last_boot) {
            Arc::make_mut(boot).rename_image(old, new);
        }
    }
}

fn rename_in_spec(spec: &mut Arc<VmSpec>, old: &str, new: &str) {
    let spec = Arc::make_mut(spec);
    for name in spec.cdrom.iter_mut().chain([&mut spec.image]).filter(|name| *name == old) {
        new.clone_into(name);
    }
}
