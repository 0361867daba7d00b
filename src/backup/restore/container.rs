//! The restore of a container: which version of its image was saved, and what may keep its service from running.

use crate::manifest::{Manifest, SavedContainer};
use crate::{RESTORED_CONTAINER, note, volumes};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_text::attrs;

/// None if the backup has no disk of a container, or does not know its image.
pub(super) fn last_boot(manifest: &Manifest) -> Option<SavedContainer> {
    if !manifest.container || manifest.disk.is_none() {
        return None;
    }
    manifest.last_boot.clone().or_else(|| last_boot_of_older_backup(manifest))
}

fn last_boot_of_older_backup(manifest: &Manifest) -> Option<SavedContainer> {
    let name = attrs::parse_words(&manifest.spec).ok()?.into_iter().find(|attr| attr.key == "image")?.value?;
    if name == RESTORED_CONTAINER {
        return None;
    }
    let sha256 = manifest.image_sha256.as_ref()?;
    Some(SavedContainer {
        image: name.strip_suffix(&format!(".{sha256:.8}")).unwrap_or(&name).to_owned(),
        sha256: manifest.booted_image_sha256.as_ref().unwrap_or(sha256).clone(),
        first_sha256: (!manifest.image_changed).then(|| sha256.clone()),
        details: serde_json::Map::new(),
    })
}

/// Another version of a service may convert the data at its first start, or fail on it.
pub(super) async fn note_other_image(
    client: &Cluster,
    vm: &view::Vm,
    manifest: &Manifest,
    is_given: bool,
) -> Result<(), Failure> {
    let image = vm.spec.image();
    let saved = match &manifest.last_boot {
        Some(boot) => Some(&boot.sha256),
        None => manifest.booted_image_sha256.as_ref().or(manifest.image_sha256.as_ref()),
    };
    if vm.image_sha256.as_ref() == saved || image == RESTORED_CONTAINER {
        return Ok(());
    }
    if vm.next_image_sha256.is_none() {
        // The backup does not know its image.
        note(format!("the VM runs the image that is in the backup, although it has image={image}"));
        return Ok(());
    }
    if is_given {
        note(format!("the VM switches to '{image}' at its first start; changes outside volumes stay behind"));
        return Ok(());
    }
    let images: Vec<view::Image> = client.list("images").await?;
    let is_usable = |image: &view::Image| match image.state {
        view::ImageState::Absent => image.owner.as_ref() == Some(&vm.owner),
        _ => image.state == view::ImageState::Ready,
    };
    let remedy = match images.iter().find(|image| image.sha256.as_ref() == saved && is_usable(image)) {
        Some(version) => format!("first run 'blixard set {} image={}'", vm.label(), version.name),
        None => "import that image again and set image=, or restore the backup under another --name".to_owned(),
    };
    note(format!(
        "warning: the backup's data is of another image, and the VM switches to '{image}' at its next start; to \
         avoid that, {remedy}"
    ));
    Ok(())
}

/// A backup lacks the volumes that have `backup=no`, but keeps their mounts.
pub(super) async fn note_missing_mounts(client: &Cluster, vm: &view::Vm) {
    let label = vm.label();
    for mount in vm.spec.mounts() {
        let serial = mount.split(':').next().unwrap_or_default();
        if vm.volumes.iter().any(|volume| volume.serial == serial) {
            continue;
        }
        let attach = format!("blixard vm attach {label} volume=");
        let remedy = match volumes::find(client, serial).await {
            Ok(None) => format!("'blixard volume create {serial} size=SIZE' and '{attach}{serial}'"),
            Ok(Some(volume)) if volume.vm.is_none() => format!("'{attach}{serial}'"),
            // Another VM has that volume, or the user cannot see it.
            Ok(Some(_)) | Err(_) => {
                format!("'blixard volume create NAME size=SIZE' and '{attach}NAME serial={serial}'")
            }
        };
        note(format!(
            "warning: the service cannot start, because the backup lacks the volume of mount={mount}; run {remedy}, \
             or 'blixard set {label} mount-={serial}'"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::Disk;

    #[test]
    fn an_older_backup_gives_the_version_that_wrote_its_data() {
        let [one, two] = ["1", "2"].map(|digit| digit.repeat(64));
        let of = |image: &str, image_changed, booted: Option<&String>| {
            let manifest = Manifest {
                spec: format!("image={image} cpus=1"),
                container: true,
                disk: Some(Disk { bytes: 1, indexes: [].into() }),
                image_sha256: Some(two.clone()),
                image_changed,
                booted_image_sha256: booted.cloned(),
                ..Manifest::default()
            };
            last_boot(&manifest).map(|boot| (boot.image, boot.sha256, boot.first_sha256))
        };
        assert_eq!(of("notes", false, None), Some(("notes".to_owned(), two.clone(), Some(two.clone()))));
        assert_eq!(of("notes.22222222", true, None), Some(("notes".to_owned(), two.clone(), None)));
        assert_eq!(of("notes", true, Some(&one)), Some(("notes".to_owned(), one.clone(), None)));
        assert_eq!(of(RESTORED_CONTAINER, false, None), None);
    }
}
