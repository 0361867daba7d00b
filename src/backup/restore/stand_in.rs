//! Empty images for VMs whose own is missing. A restored disk is complete, and never reads from its image.
//!
//! A container needs one only if its backup does not know its image, as when the saved VM had a stand-in.

use std::collections::BTreeMap;

use blixard_client::{Cluster, view};
use blixard_text::chunk_request::CHUNK_BYTES;

use crate::qcow2::Layout;
use crate::upload::Upload;
use crate::{RESTORED_CONTAINER, RESTORED_DISK};
use blixard_command::failure::Failure;

pub(super) fn name(is_container: bool) -> &'static str {
    if is_container { RESTORED_CONTAINER } else { RESTORED_DISK }
}

/// Returns its name, and sets `created` if it was not there.
pub(super) async fn import(
    client: &Cluster,
    is_container: bool,
    created: &mut Option<&'static str>,
) -> Result<&'static str, Failure> {
    let name = name(is_container);
    let directory = format!("images/{name}");
    let status = client.find::<view::Image>(&directory).await?;
    if status.is_none_or(|status| status.state == view::ImageState::Failed) {
        let image: Vec<u8> = if is_container {
            empty_container().map_err(Failure::Input)?
        } else {
            Layout::new(CHUNK_BYTES, &BTreeMap::new()).metadata().flatten().collect()
        };
        let request = format!("name={name} size={}\n", image.len());
        Upload::open(client, "images/new").await?.send(request.as_bytes()).await?;
        *created = Some(name);
        Upload::open(client, &format!("{directory}/data")).await?.send(&image).await?;
    }
    client.settle(&directory).await?;
    let image: view::Image = client.view(&directory).await?;
    if image.state != view::ImageState::Ready {
        return Err(Failure::Image { name: name.to_owned(), reason: image.error.unwrap_or_default() });
    }
    Ok(name)
}

/// A docker-save archive without layers.
fn empty_container() -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in [
        ("manifest.json", r#"[{"Config": "config", "Layers": []}]"#),
        ("config", r#"{"os": "linux", "architecture": "amd64", "rootfs": {}}"#),
    ] {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()
}
