//! One build: shares the context with the builder, relays Buildah's output, and imports the archive that it prints.

use super::Build;
use super::builder::{self, Builder};
use crate::guest_access::Sink;
use crate::guest_access::share::export::{self, ShareOptions};
use crate::guest_access::share::membership::Membership;
use crate::image;
use blixard_client::internal::{Session, attribute};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_guest::container::SECRETS_DIR;
use blixard_share::protocol::MountSpec;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const SCRIPT: &str = include_str!("build.sh");
/// Each build has a mount namespace of its own.
const CONTEXT_DIR: &str = "/context";
const DEFAULT_FILES: [&str; 2] = ["Dockerfile", "Containerfile"];
const DOCKERFILE_BYTES_MAX: u64 = 1 << 20;
/// The end of the output, in which the cause of a failure is looked for.
const TAIL_BYTES: usize = 8 << 10;

enum Dockerfile {
    /// Buildah then also finds a `.dockerignore` that is named after it.
    InContext(PathBuf),
    Text(Vec<u8>),
}

impl Build {
    /// `program` is the command line of this program for the same cluster.
    pub(crate) async fn run(
        &self,
        client: &Cluster,
        identities: &[PathBuf],
        program: &[String],
    ) -> Result<ExitCode, Failure> {
        let (context, settings) = self.context_and_settings()?;
        let dockerfile = self.dockerfile(&context)?;
        let spec = MountSpec { path: CONTEXT_DIR.into(), is_private: true, ..MountSpec::default() };
        let export = ShareOptions::new(true, self.allow_home).export(&context, &context, spec, identities)?;
        let user = client.me().await?.user;
        let builder = Builder::of(client, &user).await?;
        self.check_replaceable(client, &user).await?;
        let secrets = Vec::from_iter(self.secret.iter().chain(&self.login).map(|used| used.secret.as_str()));
        let vm = builder.prepare(settings, &secrets, &self.cache_size).await?;
        let share = Membership::join(client, program, &vm, &[export]).await?;
        let mut attributes = self.session_attributes(&dockerfile);
        attributes.push(attribute("share", &share.session));
        let build = async {
            let session = Session::start(client, &vm.id.to_string(), &attributes).await?;
            let outcome = self.relay(client, &user, &vm, &session, &dockerfile).await?;
            print(format!("{outcome}\n").as_bytes())?;
            Ok(ExitCode::SUCCESS)
        };
        share.keep_during(build).await
    }

    fn context_and_settings(&self) -> Result<(PathBuf, &[String]), Failure> {
        let (dir, settings) = match self.operands.split_first() {
            Some((first, rest)) if !first.contains('=') || Path::new(first).is_dir() => (first.as_str(), rest),
            _ => (".", self.operands.as_slice()),
        };
        if settings.iter().any(|word| !word.contains('=')) {
            return Err(Failure::InvalidArguments(
                "give one name and one directory, as in 'blixard image build app .'",
            ));
        }
        let context = export::resolve(Path::new(dir))?;
        if !context.is_dir() {
            return Err(Failure::InvalidArguments("the context must be a directory; -f FILE names the Dockerfile"));
        }
        Ok((context, settings))
    }

    fn dockerfile(&self, context: &Path) -> Result<Dockerfile, Failure> {
        let found = DEFAULT_FILES.into_iter().map(|name| context.join(name)).find(|path| path.is_file());
        let Some(path) = self.file.clone().or(found) else {
            return Err(self.failure(format!("{} has no Dockerfile; -f FILE names another", context.display())));
        };
        let unreadable = |error| Failure::LocalFile { path: path.clone(), error };
        let source: Box<dyn Read> = if path == Path::new("-") {
            Box::new(io::stdin())
        } else {
            let file = std::fs::File::open(&path).map_err(unreadable)?;
            // A pipe has no canonical path.
            if let Ok(inside) = path.canonicalize().unwrap_or_default().strip_prefix(context) {
                return Ok(Dockerfile::InContext(Path::new(CONTEXT_DIR).join(inside)));
            }
            Box::new(file)
        };
        let mut text = Vec::new();
        source.take(DOCKERFILE_BYTES_MAX + 1).read_to_end(&mut text).map_err(unreadable)?;
        if text.len() as u64 > DOCKERFILE_BYTES_MAX {
            return Err(self.failure("a Dockerfile outside the context may have 1 MiB".to_owned()));
        }
        Ok(Dockerfile::Text(text))
    }

    /// An update keeps an image's owner and its readers, so a stranger who has taken the name would get the result.
    async fn check_replaceable(&self, client: &Cluster, user: &str) -> Result<(), Failure> {
        let Some(old) = client.find::<view::Image>(&format!("images/{}", self.name)).await? else { return Ok(()) };
        if old.format.as_deref().is_some_and(|format| format != "oci") {
            return Err(self.failure("it exists, and is no container image; choose another name".to_owned()));
        }
        match old.owner {
            Some(owner) if owner != user && !self.any_owner => Err(self
                .failure(format!("it belongs to user '{owner}'; choose another name, or as an admin add --any-owner"))),
            _ => Ok(()),
        }
    }

    fn session_attributes(&self, dockerfile: &Dockerfile) -> Vec<String> {
        let mut logins = Vec::new();
        for login in &self.login {
            logins.push(format!("{}={SECRETS_DIR}/{}", login.purpose, builder::variable_of(&login.secret)));
        }
        let file = match dockerfile {
            Dockerfile::InContext(path) => path.to_string_lossy().into_owned(),
            Dockerfile::Text(_) => "-".to_owned(),
        };
        let script = ["/bin/sh", "-c", SCRIPT, "build", &self.name, &file, &logins.join(" ")].map(str::to_owned);
        let arguments = script.into_iter().chain(self.options_of_buildah());
        let mut attributes = Vec::from_iter(arguments.map(|argument| attribute("arg", &argument)));
        attributes.extend([attribute("cwd", CONTEXT_DIR), attribute("user", "root"), attribute("in", "held")]);
        attributes
    }

    fn options_of_buildah(&self) -> Vec<String> {
        let mut options = Vec::new();
        for argument in &self.build_arg {
            // As in Docker, a name that is not set here leaves the Dockerfile's default.
            if argument.contains('=') {
                options.push(format!("--build-arg={argument}"));
            } else if let Ok(value) = std::env::var(argument) {
                options.push(format!("--build-arg={argument}={value}"));
            }
        }
        for used in &self.secret {
            options.push(format!(
                "--secret=id={},src={SECRETS_DIR}/{}",
                used.purpose,
                builder::variable_of(&used.secret)
            ));
        }
        options.extend(self.target.iter().map(|stage| format!("--target={stage}")));
        options.extend(self.no_cache.then(|| "--no-cache".to_owned()));
        options.extend(self.pull.then(|| "--pull=always".to_owned()));
        options.extend(self.buildah_options.iter().cloned());
        options
    }

    /// Returns the word for the outcome of the import.
    async fn relay(
        &self,
        client: &Cluster,
        user: &str,
        vm: &view::Vm,
        session: &Session,
        dockerfile: &Dockerfile,
    ) -> Result<&'static str, Failure> {
        let text = if let Dockerfile::Text(text) = dockerfile { text.as_slice() } else { &[] };
        let input = async { Ok::<(), Failure>(session.send_and_end(text).await?) };
        let output = async { tokio::try_join!(relay_messages(session), self.import_archive(client, user, session)) };
        let ((tail, imported), status) = session.run(input, output).await?;
        if let (Some(outcome), 0) = (imported, status) {
            return Ok(outcome);
        }
        let tail = String::from_utf8_lossy(&tail).to_lowercase();
        let mut reason = "the build has failed, and nothing was imported".to_owned();
        if tail.contains("no space left on device") {
            reason += &format!("; {}", builder::advice_on_space(vm));
        } else if tail.contains("exit status 137") || tail.contains("signal: killed") {
            reason += "; a step was killed, perhaps for lack of memory; add memory=4G to this command";
        } else if tail.contains("http response to https client") {
            reason += "; for a registry without TLS, end this command with '-- --tls-verify=false'";
        } else if tail.contains("initializing source docker://") {
            reason += "; FROM takes an image of a registry or one that this builder has built, but no imported image";
        }
        Err(self.failure(reason))
    }

    /// None if the build has printed no archive. The node refuses an incomplete one, and keeps the old image.
    async fn import_archive(
        &self,
        client: &Cluster,
        user: &str,
        session: &Session,
    ) -> Result<Option<&'static str>, Failure> {
        let first = session.out.read().await?;
        if first.is_empty() {
            return Ok(None);
        }
        // The name may have been taken during the build.
        self.check_replaceable(client, user).await?;
        let (reader, writer) = io::pipe().map_err(Failure::Runtime)?;
        let mut sink = Sink::new(writer)?;
        let fill = async {
            sink.write(&first).await?;
            sink.copy_from(&session.out).await
        };
        let (imported, filled) = tokio::join!(image::import_pipe(client, &self.name, user, reader), fill);
        match filled {
            // The import has ended early, and knows why.
            Ok(()) | Err(Failure::PipeClosed) => imported.map(Some),
            Err(lost) => Err(lost),
        }
    }

    fn failure(&self, reason: String) -> Failure {
        Failure::Image { name: self.name.clone(), reason }
    }
}

/// Copies Buildah's output to standard error, and returns its end.
async fn relay_messages(session: &Session) -> Result<Vec<u8>, Failure> {
    let mut sink = Sink::new(io::stderr())?;
    let mut tail = Vec::new();
    loop {
        let data = session.err.read().await?;
        if data.is_empty() {
            return Ok(tail);
        }
        sink.write(&data).await?;
        tail.extend_from_slice(&data);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
}
