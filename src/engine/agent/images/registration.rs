//! Registers this host's kernel images in the log, at startup and whenever the images directory changes.

use super::kernel::{KernelImages, ScannedImage};
use super::watch::ImagesWatch;
use crate::{AgentOptions, HOST_RETRY_DELAY};
use blixard_engine::{Engine, report_with_retry};
use blixard_engine_state::{Command, NodeId};
use blixard_text::Code;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;

/// The images directory is rescanned once it has not changed for this long.
const IMAGES_DEBOUNCE: Duration = Duration::from_secs(2);
/// The longest that continuous changes can postpone a rescan.
const IMAGES_DEBOUNCE_MAX: Duration = Duration::from_secs(60);

pub(crate) struct Registration<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) images: &'a KernelImages,
    pub(crate) options: &'a AgentOptions,
    /// The problems that the last scan found.
    pub(crate) faults: &'a Mutex<Vec<String>>,
    pub(crate) after_scan: &'a (dyn Fn() -> BoxFuture<'a, ()> + Sync),
}

impl Registration<'_> {
    /// Never returns.
    pub(crate) async fn run(&self) {
        loop {
            let Err(reason) = self.watch_images_dir().await;
            self.rescan_images().await;
            // The directory may still be created, or reappear.
            self.faults().push(format!("changes to the images directory are detected late: {reason}"));
            tokio::time::sleep(HOST_RETRY_DELAY).await;
        }
    }

    fn faults(&self) -> MutexGuard<'_, Vec<String>> {
        self.faults.lock()
    }

    async fn watch_images_dir(&self) -> Result<std::convert::Infallible, String> {
        let watch = Arc::new(ImagesWatch::new().map_err(|error| error.to_string())?);
        loop {
            self.images.watch(&watch).await?;
            // Also scan on the first pass: images may have changed since the scan at startup.
            self.rescan_images().await;
            // A fault can clear without an inotify event, for example when a disk returns or a file becomes readable.
            let has_faults = !self.faults().is_empty();
            tokio::select! {
                event = watch.next_event() => event.map_err(|error| error.to_string())?,
                () = tokio::time::sleep(HOST_RETRY_DELAY), if has_faults => continue,
            }
            // Debounce until a copy in progress has finished, and add watches for new subdirectories meanwhile.
            let deadline = tokio::time::Instant::now() + IMAGES_DEBOUNCE_MAX;
            while tokio::time::Instant::now() < deadline
                && let Ok(event) = tokio::time::timeout(IMAGES_DEBOUNCE, watch.next_event()).await
            {
                event.map_err(|error| error.to_string())?;
                self.images.watch(&watch).await?;
            }
        }
    }

    async fn rescan_images(&self) {
        let faults = scan_images(self.engine, self.images, self.options).await;
        *self.faults() = faults;
        (self.after_scan)().await;
    }
}

/// Scans the images directory and updates the log to match. Returns one message per problem.
pub(crate) async fn scan_images(engine: &Engine, images: &KernelImages, options: &AgentOptions) -> Vec<String> {
    match images.scan(&options.data_dir).await {
        Ok((found, scan_faults)) => [scan_faults, register_images(engine, options.node, found).await].concat(),
        Err(reason) => vec![reason],
    }
}

/// Registers this host's images and unregisters those that are gone. A refusal concerns only that image, so it is
/// returned as a message and does not stop the agent.
async fn register_images(engine: &Engine, node: NodeId, found: Vec<ScannedImage>) -> Vec<String> {
    let state = engine.state();
    let is_present = |name: &str| found.iter().any(|image| image.name == name);
    let gone = state
        .images
        .iter()
        .filter(|image| image.import.is_none() && image.nodes.contains(&node) && !is_present(&image.name));
    let gone = gone.map(|image| image.name.clone());
    let is_known = |image: &ScannedImage| {
        state.images.named(&image.name).and_then(|known| known.sha256_on(node)) == Some(image.sha256.as_str())
    };
    let mut commands: Vec<(String, Command)> =
        gone.map(|name| (format!("the image '{name}' is no longer present"), Command::ImageForget { name })).collect();
    let changed: Vec<ScannedImage> = found.iter().filter(|image| !is_known(image)).cloned().collect();
    drop(state);
    commands.extend(changed.into_iter().map(|ScannedImage { name, size_bytes, sha256 }| {
        (format!("the image '{name}' cannot be used"), Command::ImageRegister { name, size_bytes, sha256 })
    }));
    let mut faults = Vec::new();
    for (context, command) in commands {
        // `NoSpace` is not retried here: the cluster's image limit is not transient.
        let commands = [command];
        let registered = report_with_retry(engine, &commands, |code| matches!(code, Code::Again | Code::TimedOut));
        if let Err(refusal) = registered.await {
            faults.push(format!("{context}: {refusal}"));
        }
    }
    faults
}
