//! Finds an image's configuration and layers in an OCI or docker-save archive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use blixard_guest::container::ContainerConfig;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::description::Description;
use crate::error::{OciError, Result};
use crate::layer::{Layer, Member, normalized};
use crate::manifest::{
    DOCUMENT_BYTES_MAX, Descriptor, Digest, Document, INDEXES_MAX, ImageConfig, LAYERS_MAX, choose_platform,
};

pub(crate) struct Archive {
    members: BTreeMap<PathBuf, Member>,
    /// Docker stores a repeated layer as a symbolic link.
    links: BTreeMap<PathBuf, PathBuf>,
}

/// The names of an image's files, as in the `manifest.json` of docker-save.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageFiles {
    config: String,
    layers: Vec<String>,
    repo_tags: Option<Vec<String>>,
    #[serde(skip)]
    manifest: Option<String>,
}

impl Archive {
    pub(crate) fn open(archive: &Path) -> Result<Archive> {
        let mut found = Archive { members: BTreeMap::new(), links: BTreeMap::new() };
        for entry in tar::Archive::new(File::open(archive)?).entries_with_seek()? {
            let entry = entry?;
            let name = normalized(&entry.path()?)?;
            if let Some(target) = entry.link_name()? {
                let base = name.parent().filter(|_| entry.header().entry_type().is_symlink()).unwrap_or(Path::new(""));
                found.links.insert(name.clone(), normalized(&base.join(target))?);
            }
            // Both formats name a file by its digest, if they have one for it.
            let stem = name.file_prefix().unwrap_or_default().to_string_lossy();
            let digest = Digest::try_from(format!("sha256:{}", stem.trim_start_matches("sha256:"))).ok();
            found.members.insert(
                name,
                Member { archive: archive.to_owned(), offset: entry.raw_file_position(), bytes: entry.size(), digest },
            );
        }
        Ok(found)
    }

    pub(crate) fn image(&self, tag: Option<&str>) -> Result<(ContainerConfig, Description, Vec<Layer>)> {
        let files = if self.member("index.json").is_ok() { self.oci_files(tag)? } else { self.docker_files(tag)? };
        let (config, process, contents) = self.json::<ImageConfig>(&files.config)?.into_parts()?;
        if contents.len() != files.layers.len() {
            return Err(OciError::Layers);
        }
        if contents.len() > LAYERS_MAX {
            return Err(OciError::Limit(LAYERS_MAX, "layers"));
        }
        let layers = files
            .layers
            .iter()
            .zip(contents)
            .map(|(name, contents)| Ok(Layer { member: self.member(name)?, contents }));
        let digest = Digest::of(&self.document(files.manifest.as_ref().unwrap_or(&files.config))?);
        let description = Description::of(&digest, &config, &process);
        Ok((config, description, layers.collect::<Result<_>>()?))
    }

    fn oci_files(&self, tag: Option<&str>) -> Result<ImageFiles> {
        let mut name = "index.json".to_owned();
        for depth in 0..=INDEXES_MAX {
            name = match self.json(&name)? {
                Document::Index { manifests } if depth == 0 => {
                    choose_platform(&tagged(manifests, tag, Descriptor::tags)?)?.digest.path()
                }
                Document::Index { manifests } => choose_platform(&manifests)?.digest.path(),
                Document::Manifest { config, layers } => {
                    return Ok(ImageFiles {
                        config: config.digest.path(),
                        layers: layers.iter().map(|layer| layer.digest.path()).collect(),
                        repo_tags: None,
                        manifest: Some(name),
                    });
                }
            };
        }
        Err(OciError::Limit(INDEXES_MAX, "nested indexes"))
    }

    fn docker_files(&self, tag: Option<&str>) -> Result<ImageFiles> {
        let images: Vec<ImageFiles> = self.json("manifest.json")?;
        let chosen = tagged(images, tag, |image| image.repo_tags.iter().flatten().map(String::as_str).collect())?;
        let [only] = chosen.try_into().map_err(|_| OciError::Ambiguous("they have no tags".to_owned()))?;
        Ok(only)
    }

    fn member(&self, name: &str) -> Result<Member> {
        let name = normalized(Path::new(name))?;
        let (named, data) = self
            .members
            .get(&name)
            .zip(self.members.get(self.links.get(&name).unwrap_or(&name)))
            .ok_or(OciError::Missing(name))?;
        Ok(Member { digest: named.digest.clone(), ..data.clone() })
    }

    fn json<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        Ok(serde_json::from_slice(&self.document(name)?)?)
    }

    fn document(&self, name: &str) -> Result<Vec<u8>> {
        let member = self.member(name)?;
        if member.bytes > DOCUMENT_BYTES_MAX as u64 {
            return Err(OciError::Limit(DOCUMENT_BYTES_MAX, "bytes for a manifest"));
        }
        let mut bytes = Vec::new();
        member.open()?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

/// The images with this tag, or without one, all if they have the same tags.
fn tagged<T>(mut images: Vec<T>, tag: Option<&str>, tags: fn(&T) -> Vec<&str>) -> Result<Vec<T>> {
    let names = |images: &[T]| {
        BTreeSet::from_iter(images.iter().filter_map(|image| tags(image).first().map(|tag| tag.to_string())))
    };
    let all = Vec::from_iter(names(&images));
    if let Some(tag) = tag {
        if images.iter().any(|image| tags(image).contains(&tag)) {
            images.retain(|image| tags(image).contains(&tag));
        } else {
            images.retain(|image| tags(image).iter().any(|own| short_name(own) == short_name(tag)));
        }
    }
    if images.is_empty() || names(&images).len() > 1 { Err(OciError::Ambiguous(all.join(", "))) } else { Ok(images) }
}

/// A name without the parts that Docker and Podman add to it.
fn short_name(name: &str) -> &str {
    let prefixes = ["docker.io/library/", "docker.io/", "library/", "localhost/"];
    let name = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
    name.strip_suffix(":latest").unwrap_or(name)
}
