//! One round of a VM's checks.
//!
//! A connection goes to the VM's leased address, from a socket that is bound to its pool's bridge, so no route can lead
//! it elsewhere. Nothing that the guest sends is stored, except for an HTTP status or an exit code.

use blixard_engine_host::ServiceMode;
use blixard_engine_hypervisor::{HypervisorError, Instance};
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
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout, timeout_at};

/// The longest head of an HTTP response. The body is not read.
const RESPONSE_HEAD_BYTES_MAX: usize = 64 << 10;
/// How long the guest has to acknowledge the kill of a command that timed out.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const SIGKILL: u8 = 9;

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

/// The way from this host to a guest's ports.
pub(crate) struct GuestRoute {
    device: String,
    address: IpAddr,
}

impl GuestRoute {
    /// Fails with the reason if the host cannot reach the guest.
    pub(crate) fn of(mode: &ServiceMode, on_loopback: bool, state: &State, vm: &Vm) -> Result<Self, &'static str> {
        let (pool, address) = state.ipam.pool(vm.spec.pool()).zip(vm.ip).ok_or("the VM has no address")?;
        let device = match mode {
            ServiceMode::Bridged(_) if pool.gateway().is_none() => {
                return Err("the host has no address in a pool without a gateway; use exec: or agent");
            }
            ServiceMode::Bridged(options) => {
                pool.settings().bridge().map_or_else(|| options.names.bridge(pool.id()), str::to_owned)
            }
            ServiceMode::UserMode => {
                return Err("the host cannot reach a guest with user-mode networking; use exec: or agent");
            }
            ServiceMode::Off if on_loopback => "lo".to_owned(),
            ServiceMode::Off => return Err("a simulated VM has no guest to connect to"),
        };
        Ok(GuestRoute { device, address })
    }

    pub(crate) async fn connect(&self, port: u16) -> Result<TcpStream, CheckError> {
        // A host that has run out of descriptors must not restart its guests.
        let unavailable = |error| CheckError::Unavailable(format!("cannot open a socket on {}: {error}", self.device));
        let socket = if self.address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
        let socket = socket.map_err(unavailable)?;
        socket.bind_device(Some(self.device.as_bytes())).map_err(unavailable)?;
        socket.connect(SocketAddr::new(self.address, port)).await.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::HostUnreachable
            | ErrorKind::TimedOut => failed(error.kind()),
            // The host's own fault, such as a bridge that is down.
            _ => CheckError::Unavailable(format!("cannot connect through {}: {error}", self.device)),
        })
    }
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

    async fn connect(&self, port: u16) -> Result<TcpStream, CheckError> {
        let route = self.route.as_ref().map_err(|reason| CheckError::Unavailable((*reason).to_owned()))?;
        route.connect(port).await
    }

    /// A redirect passes, and is not followed.
    async fn get(&self, port: u16, path: &str) -> Result<(), CheckError> {
        let stream = self.connect(port).await?;
        let request = hyper::Request::get(path)
            .header(HOST, stream.peer_addr().map_err(failed)?.to_string())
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
                Err(error) if is_at_capacity(&error) => {
                    Err(CheckError::Unavailable("the guest agent has reached its limit of commands".to_owned()))
                }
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
