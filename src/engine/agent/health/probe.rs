//! One round of a VM's checks.
//!
//! A connection takes the VM's [`GuestRoute`]. For a port in `http=`, it falls back to the guest's agent, as a
//! visitor's does. Nothing that the guest sends is stored, except for an HTTP status or an exit code.

use crate::guest_port::{self, DialError, NETWORK_HEAD_START, connect_either_way};
use crate::guest_route::{GuestRoute, RouteError};
use blixard_engine_hypervisor::{Channel, HypervisorError, Instance};
use blixard_engine_state::{HealthCheck, JobSpec, State, Vm};
use blixard_guest::any_agent::{AnyAgent, AnyCommand};
use blixard_guest::client::{is_at_capacity, is_unsupported};
use blixard_guest::exec_protocol::GuestExitReason;
use blixard_guest::session::SessionSpec;
use blixard_text::{Code, duration};
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use std::fmt::Display;
use std::future::pending;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// The longest head of an HTTP response. The body is not read.
const RESPONSE_HEAD_BYTES_MAX: usize = 64 << 10;
/// How long the guest has to acknowledge the kill of a command that timed out.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const SIGKILL: u8 = 9;
/// How servers refuse an unknown `Host`: Django with 400, Rails with 403, and HTTP itself with 421.
const UNKNOWN_HOST_STATUSES: [u16; 3] = [400, 403, 421];
const AT_CAPACITY: &str = "the guest agent has reached its limit of commands";

/// Why a check did not pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CheckError {
    Failed(String),
    /// The host could not make the check.
    Unavailable(String),
}

fn failed(error: impl Display) -> CheckError {
    CheckError::Failed(error.to_string())
}

/// The `HEALTHCHECK` of a container's image, which runs as the user of its entry point.
pub(crate) fn image_check(state: &State, vm: &Vm) -> Option<Box<SessionSpec>> {
    let spec = vm.effective_spec();
    let image = state.container_info(&spec.image).filter(|image| !image.health_check.is_empty())?;
    let user = [&spec.service.process.user, &image.user].into_iter().find(|user| !user.is_empty());
    Some(Box::new(SessionSpec { argv: image.health_check.clone(), user: user.cloned(), ..SessionSpec::default() }))
}

/// The guest that is checked.
pub(crate) struct Target<'a> {
    pub(crate) vm: &'a Vm,
    pub(crate) instance: Arc<dyn Instance>,
    pub(crate) route: &'a Result<GuestRoute, &'static str>,
    /// The command of `check=image`, if the image has one.
    pub(crate) image_check: Option<&'a SessionSpec>,
    /// The timeout of each check.
    pub(crate) timeout_ms: u64,
}

impl Target<'_> {
    /// Runs the checks in order, up to the first failure. A failure outweighs a check that could not be made.
    pub(crate) async fn run_round(&self, checks: &[HealthCheck]) -> Result<(), CheckError> {
        let mut outcome = Ok(());
        for (number, check) in (1_u32..).zip(checks) {
            let explain = |reason: String| match check {
                // The reason is public, and the command is not.
                HealthCheck::Exec { .. } => format!("exec (check {number}): {reason}"),
                check => format!("{check}: {reason}"),
            };
            match self.run_check(check).await {
                Ok(()) => {}
                Err(CheckError::Failed(reason)) => return Err(CheckError::Failed(explain(reason))),
                Err(CheckError::Unavailable(reason)) => outcome = Err(CheckError::Unavailable(explain(reason))),
            }
        }
        outcome
    }

    async fn run_check(&self, check: &HealthCheck) -> Result<(), CheckError> {
        let deadline = Instant::now() + Duration::from_millis(self.timeout_ms);
        // The large futures are boxed, so that each monitor stays small.
        let outcome = match check {
            HealthCheck::Tcp { port } => timeout_at(deadline, self.connect(*port)).await.ok().map(|c| c.map(drop)),
            HealthCheck::Http { port, path } => timeout_at(deadline, Box::pin(self.get(*port, path))).await.ok(),
            HealthCheck::Exec { command } => {
                let spec = Box::new(SessionSpec { argv: JobSpec::shell(command).into(), ..SessionSpec::default() });
                Box::pin(self.exec(&spec, deadline)).await
            }
            HealthCheck::Image => match self.image_check {
                Some(spec) => Box::pin(self.exec(spec, deadline)).await,
                None => Some(Err(CheckError::Unavailable("the running image has no HEALTHCHECK".to_owned()))),
            },
            HealthCheck::Agent => timeout_at(deadline, Box::pin(self.ping())).await.ok(),
        };
        outcome.unwrap_or_else(|| Err(failed(format!("timed out after {}", duration::print(self.timeout_ms)))))
    }

    async fn connect(&self, port: u16) -> Result<Channel, CheckError> {
        // The clients of any other port come over the network, so a server on the loopback is of no use to them.
        let has_visitors = self.vm.spec.serving.http.iter().any(|listed| listed.get() == port);
        if !has_visitors || !self.vm.power.is_guest_ready() {
            return self.connect_directly(port).await;
        }
        let head_start = NETWORK_HEAD_START.min(Duration::from_millis(self.timeout_ms / 2));
        let connected = connect_either_way(self.connect_directly(port), self.dial(port), head_start).await;
        connected.map_err(|(direct, dialed)| match dialed {
            DialError::Refused => failed(ErrorKind::ConnectionRefused),
            // Many visitors must not cause a restart.
            DialError::Agent(error) if is_at_capacity(&error) => CheckError::Unavailable(AT_CAPACITY.to_owned()),
            DialError::Agent(_) | DialError::NoAgent(_) => direct,
        })
    }

    async fn connect_directly(&self, port: u16) -> Result<Channel, CheckError> {
        let route = self.route.as_ref().map_err(|reason| CheckError::Unavailable((*reason).to_owned()))?;
        match route.connect(port).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error @ RouteError::NoAnswer(_)) => Err(failed(error)),
            // A host that has run out of descriptors, or whose bridge is down, must not restart its guests.
            Err(error) => Err(CheckError::Unavailable(error.to_string())),
        }
    }

    async fn dial(&self, port: u16) -> Result<Channel, DialError> {
        let guest = self.instance.guest().await.map_err(DialError::NoAgent)?;
        guest_port::dial(&guest, self.vm, port).await
    }

    fn host_header(&self, port: u16) -> String {
        match (&self.vm.spec.check_host, self.vm.ip) {
            (Some(host), _) => host.clone(),
            (None, Some(address)) => SocketAddr::new(address, port).to_string(),
            (None, None) => format!("localhost:{port}"),
        }
    }

    /// A redirect passes, and is not followed.
    async fn get(&self, port: u16, path: &str) -> Result<(), CheckError> {
        let (stream, host) = (self.connect(port).await?, self.host_header(port));
        let request = hyper::Request::get(path)
            .header(HOST, &host)
            .header(USER_AGENT, "blixard-health-check")
            .header(CONNECTION, "close")
            .body(String::new())
            .map_err(failed)?;
        let mut builder = hyper::client::conn::http1::Builder::new();
        builder.max_buf_size(RESPONSE_HEAD_BYTES_MAX);
        let (mut sender, connection) = builder.handshake::<_, String>(TokioIo::new(stream)).await.map_err(failed)?;
        let drive = async move {
            // Its errors reach the request.
            let _ = connection.await;
            pending().await
        };
        let response = tokio::select! {
            response = sender.send_request(request) => response,
            never = drive => never,
        };
        match response.map_err(failed)?.status().as_u16() {
            200..400 => Ok(()),
            status if UNKNOWN_HOST_STATUSES.contains(&status) => {
                Err(failed(format!("status {status}; if it refuses the Host {host}, set check-host= to its name")))
            }
            status => Err(failed(format!("status {status}"))),
        }
    }

    async fn ping(&self) -> Result<(), CheckError> {
        match self.instance.any_agent().await {
            Ok(guest) => guest.ping().await.map_err(|_| failed("the guest agent did not respond")),
            // A simulated VM only pretends to have an agent.
            Err(HypervisorError::Permanent(_)) => self.instance.guest_ready().await.map_err(failed),
            Err(error) => Err(failed(error)),
        }
    }

    async fn guest(&self) -> Result<AnyAgent, CheckError> {
        self.instance.any_agent().await.map_err(|error| match error {
            HypervisorError::Permanent(reason) => CheckError::Unavailable(reason),
            error => failed(error),
        })
    }

    /// None if the command timed out. It is then killed, so that hung commands do not pile up in the guest.
    async fn exec(&self, spec: &SessionSpec, deadline: Instant) -> Option<Result<(), CheckError>> {
        let start = async {
            let guest = self.guest().await?;
            match guest.start_session(spec).await {
                Ok(session) => Ok(session),
                Err(error) if is_unsupported(&error) || error.is_refused_with(Code::Invalid) => {
                    Err(CheckError::Unavailable("the guest agent is too old to run commands".to_owned()))
                }
                Err(error) if is_at_capacity(&error) => Err(CheckError::Unavailable(AT_CAPACITY.to_owned())),
                Err(_) => Err(failed("the command could not be started")),
            }
        };
        let (command, _lease) = match timeout_at(deadline, start).await.ok()? {
            Ok(session) => session,
            Err(error) => return Some(Err(error)),
        };
        let outcome = timeout_at(deadline, wait_for_exit(&command)).await.ok();
        if outcome.is_none() {
            let _ = timeout(KILL_TIMEOUT, command.signal(SIGKILL)).await;
        }
        outcome
    }
}

/// Discards the command's output, which would otherwise block it.
async fn wait_for_exit(command: &AnyCommand) -> Result<(), CheckError> {
    let discard = async {
        let _ = command.close_stdin().await;
        tokio::join!(discard_output(command, false), discard_output(command, true));
        pending().await
    };
    let exit = tokio::select! {
        exit = command.wait() => exit,
        never = discard => never,
    };
    let exit = exit.map_err(|error| match command {
        // Some distributions disable `guest-exec`, which says nothing about the guest's health.
        AnyCommand::QemuGa(_) if error.is_refused_with(Code::Fault) => {
            CheckError::Unavailable("qemu-guest-agent cannot run the command; try it with 'exec'".to_owned())
        }
        _ => failed("the guest agent did not respond"),
    })?;
    match exit.reason {
        GuestExitReason::Code(0) => Ok(()),
        GuestExitReason::Code(code) => Err(failed(format!("exit code {code}"))),
        GuestExitReason::Signal(signal) => Err(failed(format!("killed by signal {signal}"))),
        GuestExitReason::SpawnFailed(_) => Err(failed("the command could not be started")),
    }
}

async fn discard_output(command: &AnyCommand, is_stderr: bool) {
    let mut offset = 0;
    loop {
        let read = if is_stderr { command.read_stderr(offset).await } else { command.read_stdout(offset).await };
        match read {
            Ok(bytes) if !bytes.is_empty() => offset += bytes.len() as u64,
            _ => return,
        }
    }
}
