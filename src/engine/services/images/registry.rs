//! Pulls a container image from a registry, as the stream of an OCI archive. The conversion verifies its blobs.
//!
//! The oci-client crate takes no resolver or redirect policy, so a registry could send it to a metadata service.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use blixard_oci::OciError;
use blixard_oci::manifest::{DOCUMENT_BYTES_MAX, Digest, Document, INDEXES_MAX, LAYERS_MAX, choose_platform};
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Method, Url};
use serde_json::{Value, json};

use super::error::invalid;
use super::known_indexes::KnownIndexes;
use super::source::{Chunk, Source};
use super::{download, http};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
const TAR_BLOCK_BYTES: u64 = 512;

type Chunks = BoxStream<'static, Result<Chunk, Refusal>>;

/// Checks the `url=` of an import.
pub fn parse_source_url(text: &str) -> Result<String, Refusal> {
    if let Some(name) = text.strip_prefix("docker://") {
        // As in Docker, a name is Docker Hub's unless it starts with something like a host.
        let has_host =
            name.split_once('/').is_some_and(|(first, _)| first.contains(['.', ':']) || first == "localhost");
        return parse_source_url(&format!("oci://{}{name}", if has_host { "" } else { "docker.io/" }));
    }
    if text.starts_with("oci") {
        Reference::parse(text).map(|_| text.to_owned())
    } else {
        http::parse_url(text).map(String::from)
    }
}

/// True if both URLs name images in one registry, so that the same credentials may go to both.
pub fn is_same_registry(first: &str, second: &str) -> bool {
    match (Reference::parse(first), Reference::parse(second)) {
        (Ok(first), Ok(second)) => first.api == second.api,
        _ => false,
    }
}

#[derive(Debug)]
struct Reference {
    api: Url,
    repository: String,
    tag: String,
    digest: Option<Digest>,
}

impl Reference {
    fn parse(text: &str) -> Result<Reference, Refusal> {
        let malformed = || {
            Refusal::invalid(
                "invalid URL: expected oci://REGISTRY/NAME[:TAG][@sha256:HASH], such as oci://docker.io/python:3.13, \
                 or oci+http:// for a registry without TLS",
            )
        };
        let (scheme, rest) = match text.split_once("://") {
            Some(("oci", rest)) => ("https", rest),
            Some(("oci+http", rest)) => ("http", rest),
            _ => return Err(malformed()),
        };
        let (host, name) = rest.split_once('/').ok_or_else(malformed)?;
        let (name, digest) =
            name.split_once('@').map_or((name, None), |(name, digest)| (name, Some(digest.to_owned())));
        let (name, tag) = name.split_once(':').unwrap_or((name, "latest"));
        let is_word = |word: &str| {
            !word.is_empty()
                && !word.starts_with('.')
                && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        if !name.split('/').chain([tag]).all(is_word) {
            return Err(malformed());
        }
        let is_hub = matches!(host, "docker.io" | "index.docker.io");
        Ok(Reference {
            api: http::parse_url(&format!("{scheme}://{}/v2/", if is_hub { "registry-1.docker.io" } else { host }))?,
            repository: if is_hub && !name.contains('/') { format!("library/{name}") } else { name.to_owned() },
            tag: tag.to_owned(),
            digest: digest.map(Digest::try_from).transpose().map_err(|_| malformed())?,
        })
    }
}

struct Registry {
    reference: Reference,
    challenge: String,
    /// `USER:PASSWORD`.
    credentials: Option<String>,
}

/// None if the image's manifest still has the digest `current`. No layer is downloaded until the source is read.
pub(super) async fn open(
    url: &str,
    credentials: Option<String>,
    current: Option<String>,
    known: &KnownIndexes,
) -> Result<Option<Source>, Refusal> {
    let reference = Reference::parse(url)?;
    let registry = Arc::new(Registry { challenge: download::challenge(&reference.api).await?, reference, credentials });
    if let Some(current) = &current
        && let Some(tagged) = registry.tagged_digest().await
        && (tagged == *current || known.has(&tagged, current).await)
    {
        return Ok(None);
    }
    let (manifest, blobs) = registry.manifest(known).await.map_err(|refusal| match refusal.code {
        Code::NotFound => {
            Refusal::not_found(format!("{url} was not found: check its name and its tag or digest ({refusal})"))
        }
        Code::Denied => Refusal::denied(format!(
            "the registry denies access to {url}: check its name, or store USER:PASSWORD with 'blixard secret set \
             NAME' and give secret=NAME ({refusal})"
        )),
        _ => refusal,
    })?;
    let digest = Digest::of(&manifest);
    if current == Some(digest.to_string()) {
        return Ok(None);
    }
    let index = json!({"manifests": [{"digest": digest.to_string(), "size": manifest.len()}]}).to_string();
    let mut archive = TarStream { chunks: Vec::new(), bytes: 0 };
    for (name, data) in [("oci-layout", b"{}".to_vec()), ("index.json", index.into()), (&digest.path(), manifest)] {
        archive.add(name, data.len() as u64, at(0, data.into()))?;
    }
    for (digest, bytes) in blobs {
        let name = digest.path();
        archive.add(&name, bytes, stream::once(registry.clone().blob(digest)).try_flatten().boxed())?;
    }
    let total_bytes = archive.bytes.saturating_add(2 * TAR_BLOCK_BYTES);
    let source = Source {
        chunks: stream::iter(archive.chunks).flatten().chain(at(total_bytes, Bytes::new())).boxed(),
        total_bytes: Some(total_bytes),
        checksum: None,
    };
    Ok(Some(source))
}

impl Registry {
    fn url(&self, kind: &str, name: &dyn Display) -> String {
        format!("{}{}/{kind}/{name}", self.reference.api, self.reference.repository)
    }

    async fn manifest_headers(&self) -> Result<HeaderMap, Refusal> {
        let mut headers = self.authorization().await?;
        headers.insert(ACCEPT, HeaderValue::from_static(MANIFEST_TYPES));
        Ok(headers)
    }

    /// Docker Hub counts the GET of a manifest as a pull, but not its HEAD. None after any failure, which the GET then
    /// explains.
    async fn tagged_digest(&self) -> Option<String> {
        if let Some(digest) = &self.reference.digest {
            return Some(digest.to_string());
        }
        let url = http::parse_url(&self.url("manifests", &self.reference.tag)).ok()?;
        let response = http::request(Method::HEAD, &url, self.manifest_headers().await.ok()?).await.ok()?;
        let digest = response.headers().get("docker-content-digest").filter(|_| response.status().is_success())?;
        digest.to_str().ok().map(str::to_owned)
    }

    /// The manifest for this platform, and the sizes of its blobs.
    async fn manifest(&self, known: &KnownIndexes) -> Result<(Vec<u8>, BTreeMap<Digest, u64>), Refusal> {
        let headers = self.manifest_headers().await?;
        let mut digest = self.reference.digest.clone();
        for _ in 0..=INDEXES_MAX {
            let name = digest.as_ref().map_or_else(|| self.reference.tag.clone(), Digest::to_string);
            let bytes = download::whole(&self.url("manifests", &name), headers.clone(), DOCUMENT_BYTES_MAX).await?;
            digest.iter().try_for_each(|digest| digest.check(&bytes)).map_err(invalid)?;
            match serde_json::from_slice(&bytes).map_err(invalid)? {
                Document::Index { manifests } => {
                    let chosen = choose_platform(&manifests).map_err(invalid)?.digest.clone();
                    known.add(&Digest::of(&bytes).to_string(), &chosen.to_string()).await;
                    digest = Some(chosen);
                }
                Document::Manifest { layers, .. } if layers.len() > LAYERS_MAX => {
                    return Err(invalid(OciError::Limit(LAYERS_MAX, "layers")));
                }
                Document::Manifest { config, layers } => {
                    return Ok((
                        bytes,
                        layers.into_iter().chain([config]).map(|blob| (blob.digest, blob.size)).collect(),
                    ));
                }
            }
        }
        Err(invalid(OciError::Limit(INDEXES_MAX, "nested indexes")))
    }

    /// Each gets a new token, because one lasts only minutes.
    async fn blob(self: Arc<Self>, digest: Digest) -> Result<Chunks, Refusal> {
        let url = self.url("blobs", &digest);
        let renew: download::Renew = Box::new(move || self.clone().new_authorization());
        Ok(download::open_with(&url, renew().await?, Some(renew)).await?.chunks)
    }

    fn new_authorization(self: Arc<Self>) -> BoxFuture<'static, Result<HeaderMap, Refusal>> {
        Box::pin(async move { self.authorization().await })
    }

    async fn authorization(&self) -> Result<HeaderMap, Refusal> {
        let header = |value: String| {
            HeaderValue::try_from(value).map(|value| HeaderMap::from_iter([(AUTHORIZATION, value)])).map_err(invalid)
        };
        let basic = self.credentials.as_ref().map(|text| header(format!("Basic {}", STANDARD.encode(text.trim()))));
        let basic = basic.transpose()?.unwrap_or_default();
        if !self.challenge.to_ascii_lowercase().starts_with("bearer ") {
            return Ok(basic);
        }
        let parameter = |key: &str| self.challenge.split_once(&format!("{key}=\""))?.1.split('"').next();
        let mut realm = http::parse_url(parameter("realm").unwrap_or_default())?;
        http::check_redirect(std::slice::from_ref(&self.reference.api), &realm).map_err(invalid)?;
        realm
            .query_pairs_mut()
            .append_pair("scope", &format!("repository:{}:pull", self.reference.repository))
            .extend_pairs(parameter("service").map(|service| ("service", service)));
        let reply: Value = serde_json::from_slice(&download::whole(realm.as_str(), basic, DOCUMENT_BYTES_MAX).await?)
            .unwrap_or_default();
        let token = ["token", "access_token"].iter().find_map(|key| reply.get(key)?.as_str());
        header(format!("Bearer {}", token.ok_or_else(|| Refusal::denied("the registry gave no token"))?))
    }
}

/// The gaps between chunks are the padding.
struct TarStream {
    chunks: Vec<Chunks>,
    bytes: u64,
}

impl TarStream {
    fn add(&mut self, name: &str, bytes: u64, data: Chunks) -> Result<(), Refusal> {
        let mut header = tar::Header::new_ustar();
        header.set_path(name).map_err(invalid)?;
        header.set_size(bytes);
        header.set_mode(0o444);
        header.set_cksum();
        let start = self.bytes.saturating_add(TAR_BLOCK_BYTES);
        let place = move |Chunk { offset, data, .. }| match offset + data.len() as u64 <= bytes {
            true => Ok(Chunk { offset: start.saturating_add(offset), data, verdict: None }),
            false => Err(invalid("a blob is larger than its manifest says")),
        };
        self.chunks.extend([
            at(self.bytes, header.as_bytes().to_vec().into()),
            data.map(move |chunk| chunk.and_then(place)).boxed(),
        ]);
        self.bytes = start.saturating_add(bytes.div_ceil(TAR_BLOCK_BYTES).saturating_mul(TAR_BLOCK_BYTES));
        Ok(())
    }
}

fn at(offset: u64, data: Bytes) -> Chunks {
    stream::iter([Ok(Chunk { offset, data, verdict: None })]).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_follows_dockers_defaults_and_the_address_rules() {
        let Reference { api, repository, tag, .. } = Reference::parse("oci://docker.io/python").unwrap();
        assert_eq!([api.as_str(), &repository, &tag], ["https://registry-1.docker.io/v2/", "library/python", "latest"]);
        for (name, url) in [("redis:7", "docker.io/redis:7"), ("a/b", "docker.io/a/b"), ("a:5000/b", "a:5000/b")] {
            assert_eq!(parse_source_url(&format!("docker://{name}")).unwrap(), format!("oci://{url}"));
        }
        for rest in ["python:3", "a/../b", "a/b@md5:0", "ann:secret@a/b", "169.254.169.254/b"] {
            assert!(Reference::parse(&format!("oci://{rest}")).is_err(), "{rest}");
        }
    }

    #[test]
    fn a_registry_is_its_scheme_host_and_port() {
        let last = "oci://registry.example/team/app:1";
        assert!(is_same_registry(last, "oci://registry.example/team/app:2"));
        assert!(is_same_registry("oci://docker.io/redis:7", "oci://index.docker.io/library/redis:8"));
        for other in ["oci://other.example", "oci://registry.example:5000", "oci+http://registry.example"] {
            assert!(!is_same_registry(last, &format!("{other}/team/app:2")), "{other}");
        }
        assert!(!is_same_registry(last, "https://registry.example/team/app"));
    }
}
