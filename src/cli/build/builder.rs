//! Finds or creates the user's builder: an ordinary VM that sleeps between builds, with a volume for Buildah's cache.
//!
//! All users share one set of names, and a builder sees sources and secrets. So a name only says where to look, and an
//! object is used only if it is the user's own and has the marks of a builder.

use crate::vms::temporary::IDLE_COMMAND;
use crate::vms::wait::{self, Deadline};
use blixard_client::internal::{Reading, Session, line};
use blixard_client::{Cluster, Vm, view};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::print_error;
use blixard_command::write;
use blixard_text::{Code, hex, name};
use sha2::{Digest, Sha256};
use std::time::Duration;

/// build.sh has these two paths too.
const CACHE_DIR: &str = "/var/lib/containers";
const LOCK_FILE: &str = "/dev/shm/blixard-build.lock";
const TAG: &str = "builder";
/// A sleep ends its use of memory and CPUs, even after a client that was killed.
const DEFAULTS: [&str; 4] = ["memory=1G", "idle=30s", "reserve=no", "note=runs 'blixard image build'"];
/// How many names are tried, if other objects have the first ones.
const NAMES_MAX: u32 = 9;
const START_TIMEOUT: Duration = Duration::from_secs(15 * 60);

const NO_IMAGE: &str = "this cluster has no image for builds. An admin provides Buildah's own like this:
  blixard image import buildah oci://quay.io/buildah/stable
  blixard cluster set builder-image=buildah";

pub(super) struct Builder<'a> {
    client: &'a Cluster,
    user: &'a str,
    image: String,
}

impl<'a> Builder<'a> {
    pub(super) async fn of(client: &'a Cluster, user: &'a str) -> Result<Builder<'a>, Failure> {
        let status: view::ClusterStatus = client.read_fields("status").await?;
        let Some(image) = status.builder_image else { return Err(Failure::Object(NO_IMAGE.to_owned())) };
        if client.find::<view::Image>(&format!("images/{image}")).await?.is_none() {
            return Err(Failure::Object(format!("the image '{image}' of builder-image= is gone, so {NO_IMAGE}")));
        }
        Ok(Builder { client, user, image })
    }

    /// Returns the builder when it runs with the cluster's image, these settings and these secrets.
    pub(super) async fn prepare(
        &self,
        settings: &[String],
        secrets: &[&str],
        cache_size: &str,
    ) -> Result<view::Vm, Failure> {
        let status = self.find_or_create(settings, cache_size).await?;
        if !status.spec.users().is_empty() {
            return Err(Failure::Vm(format!(
                "other users may enter your builder, and would see this build; delete it with 'blixard delete -f \
                 --volumes {}'",
                status.label()
            )));
        }
        let vm = self.client.vm(status.id.to_string());
        let mut changes = settings.to_vec();
        if status.spec.image() != self.image {
            // Only the cache matters, and that is on its volume.
            changes.extend([format!("image={}", self.image), "force=yes".to_owned()]);
        }
        for secret in secrets {
            let item = format!("{}:{secret}:file", variable_of(secret));
            if !status.spec.secrets().contains(&item.as_str()) {
                changes.push(format!("secret+={item}"));
            }
        }
        if !changes.is_empty() {
            // Its warning would ask for the restart that follows.
            vm.call_with(&line("set", &changes), Reading::UntilCommit).await?;
        }
        let status = self.start(&vm, "start").await?;
        if status.next_start.is_none() {
            return Ok(status);
        }
        self.restart_after_other_builds(&vm).await
    }

    async fn start(&self, vm: &Vm, verb: &str) -> Result<view::Vm, Failure> {
        let deadline = Deadline::after(Some(START_TIMEOUT));
        let mut call = vm.call(verb).await?;
        wait::conclude(self.client, vm, wait::with_phase(vm, deadline.run(call.wait())).await).await?;
        wait::ready(self.client, vm, deadline).await
    }

    /// A container gets its secrets, its memory and its image at its boot.
    async fn restart_after_other_builds(&self, vm: &Vm) -> Result<view::Vm, Failure> {
        print_error("note: the builder restarts with its new settings, once its other builds have ended");
        let script = r#"exec flock "$1" sh -c 'echo locked; exec /.blixard/sleep 600'"#;
        let lock = Session::start_script(self.client, vm.name(), script, &[LOCK_FILE]).await?;
        // It fails if another build has restarted the VM first.
        let _locked_or_restarted = lock.out.read().await;
        let is_pending = vm.view().await?.next_start.is_some();
        self.start(vm, if is_pending { "restart" } else { "start" }).await
    }

    async fn find_or_create(&self, settings: &[String], cache_size: &str) -> Result<view::Vm, Failure> {
        let stem = format!("builder-{}", self.user);
        // The longest name that is tried must be valid too.
        let is_valid = name::check(&format!("{stem}-{NAMES_MAX}")).is_ok();
        let stem = if is_valid { stem } else { format!("builder-{}", short_hash(self.user)) };
        for name in candidates(&stem) {
            let vm = self.client.vm(&name);
            if vm.find().await?.is_none() {
                self.create(&name, settings, cache_size).await?;
            }
            if let Some(found) = vm.find().await?.filter(|found| self.is_builder(found)) {
                return Ok(found);
            }
        }
        Err(Failure::Vm(format!("other VMs have all names like '{stem}'; rename one of them")))
    }

    fn is_builder(&self, vm: &view::Vm) -> bool {
        let has_cache = vm.spec.mounts().iter().any(|mount| mount.split(':').nth(1) == Some(CACHE_DIR));
        vm.owner == self.user && vm.spec.tags().contains(&TAG) && has_cache
    }

    async fn create(&self, name: &str, settings: &[String], cache_size: &str) -> Result<(), Failure> {
        let cache = self.find_or_create_cache(name, cache_size).await?;
        let mut words = vec![format!("name={name}"), format!("image={}", self.image), format!("tags={TAG}")];
        words.extend([format!("mount={cache}:{CACHE_DIR}"), IDLE_COMMAND.to_owned()]);
        // Words with `+=` and `-=` need a VM that exists, and `prepare` sets them before its first start.
        let initial = Vec::from_iter(settings.iter().filter(|word| !key_of(word).ends_with(['+', '-'])));
        for default in DEFAULTS {
            if !initial.iter().any(|word| key_of(word) == key_of(default)) {
                words.push(default.to_owned());
            }
        }
        words.extend(initial.into_iter().cloned());
        // Without its warnings, which say that the cache is in no backup.
        let created = async { Ok(self.client.create("vms", &line("", &words)).await?) };
        match explained(self.client, created).await {
            Ok(_) => print_error(format!("note: builds run in your new VM '{name}', with the volume '{cache}'")),
            // Another build was faster.
            Err(_) if self.client.vm(name).find().await?.is_some() => {}
            Err(failure) => return Err(Failure::Vm(format!("cannot create your builder: {failure}"))),
        }
        Ok(())
    }

    /// The cache of a deleted builder serves the next one.
    async fn find_or_create_cache(&self, vm_name: &str, size: &str) -> Result<String, Failure> {
        // A volume's name has only 20 characters.
        let stem = format!("buildah-{}", short_hash(self.user));
        for name in candidates(&stem) {
            let directory = format!("volumes/{name}");
            if self.client.find::<view::Volume>(&directory).await?.is_none() {
                let words = [format!("name={name}"), format!("size={size}"), "backup=no".to_owned()];
                match explained(self.client, write::create(self.client, "volumes", &line("", &words))).await {
                    Err(failure) if !failure.is_refused_with(Code::Exists) => {
                        return Err(Failure::Vm(format!("cannot create a cache of --cache-size={size}: {failure}")));
                    }
                    _ => {}
                }
            }
            let volume: view::Volume = self.client.view(&directory).await?;
            // Another build may have created the builder just now.
            let builder = self.client.vm(vm_name).find().await?.map(|vm| vm.id);
            let is_free = volume.vm.is_none() || volume.vm == builder;
            if volume.owner == self.user && !volume.backup && is_free {
                self.client.settle(&directory).await?;
                return Ok(name);
            }
        }
        Err(Failure::Vm(format!("other volumes have all names like '{stem}'; delete one of them")))
    }
}

/// The name of a secret's file in the builder's /run/secrets.
pub(super) fn variable_of(secret: &str) -> String {
    // Two names may differ only in the characters that a variable cannot have.
    format!("BUILD_{}", short_hash(secret).to_uppercase())
}

/// Says how to make room after a build that has filled a disk.
pub(super) fn advice_on_space(vm: &view::Vm) -> String {
    let cache = vm.spec.mounts().into_iter().find_map(|mount| mount.strip_suffix(CACHE_DIR)?.strip_suffix(':'));
    format!(
        "the builder's cache is full; 'blixard delete -f --volumes {}' empties it, and 'blixard volume set {} \
         size=SIZE' enlarges it",
        vm.label(),
        cache.unwrap_or("VOLUME")
    )
}

fn candidates(stem: &str) -> impl Iterator<Item = String> {
    (1..=NAMES_MAX).map(move |number| if number == 1 { stem.to_owned() } else { format!("{stem}-{number}") })
}

fn short_hash(text: &str) -> String {
    format!("{:.8}", hex(Sha256::digest(text)))
}

fn key_of(word: &str) -> &str {
    word.split_once('=').map_or(word, |(key, _)| key)
}
