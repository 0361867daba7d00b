//! The part of the agents, and of everything else that has no verb in the tree.

use super::scene::{ALPHA, Scene};
use blixard::engine::state::backup::{PlanReport, Task};
use blixard::engine::state::hook::{Failure, FailureAction};
use blixard::engine::state::hostdev::{Bus, HostDevice};
use blixard::engine::state::image::{ImportReport, ImportRequest};
use blixard::engine::state::recovery::{RecoveryReport, SavedBackup};
use blixard::engine::state::secret::WrappedKey;
use blixard::engine::state::storage::PoolUsage;
use blixard::engine::state::tofu::{StateSummary, StateWrite, WriteIntent};
use blixard::engine::state::vm::ServiceStatus;
use blixard::engine::state::vm::device::DeviceChange;
use blixard::engine::state::vm::file_systems::FileSystem;
use blixard::engine::state::{
    ActualState, Command, ContainerInfo, DiskFormat, DiskImage, DiskJobOutcome, ENTRY_FORMAT, ExitKind, Firmware,
    HookVerb, JobExit, JobId, JobReport, KeyVerb, MemoryFile, MoveReport, NamedVolume, NodeId, PlanVerb, Platform,
    Principal, SecretVerb, StorageVerb, TofuVerb, TokenVerb, VirtualHardware, Vm, VmReport, VolumeReport,
};
use blixard::text::duration;
use bytes::Bytes;
use std::sync::atomic::Ordering;

const KEY: &str = "0123456789abcdef";

impl Scene {
    /// Plays the step `! EVENT ARGUMENTS`. A plan, a hook or a schedule is the cluster's only one.
    pub(super) async fn act(&mut self, words: &[&str]) {
        match *words {
            ["wait", time] => {
                self.now_ms.fetch_add(duration::parse(time).unwrap(), Ordering::Relaxed);
                self.report(ALPHA, Command::JobsDue).await;
            }
            ["join", name, role] => self.join(name, role).await,
            ["lose", node] => self.report(ALPHA, Command::LeaseExpire { node: self.node(node), counter: 1 }).await,
            ["return", node] => self.renew_lease(self.node(node), 2).await,
            ["recovered", vm] => self.finish_recovery(vm).await,
            ["shared", node] => self.report_platform(self.node(node), Some("nas")).await,
            ["stick"] => self.report_stick().await,
            ["ceph", used] => {
                let used_bytes = used.parse().unwrap();
                let verb =
                    StorageVerb::Measured(PoolUsage { used_bytes, free_bytes: 100 - used_bytes, is_stalled: false });
                self.report(ALPHA, Command::Storage { name: "ceph".into(), verb }).await;
            }
            ["image", name, ref traits @ ..] => self.import(name, traits).await,
            ["secret", name, owner] => self.set_secret(name, owner).await,
            ["key", node] => {
                self.report(self.node(node), Command::ClusterKey { verb: KeyVerb::Held { ids: vec![KEY.into()] } })
                    .await;
            }
            ["export"] => drop(
                self.cluster.submit(Command::ClusterKey { verb: KeyVerb::Exported { ids: vec![KEY.into()] } }).await,
            ),
            ["token", user] => {
                let verb = TokenVerb::Issue { sha256: [1; 32], comment: String::new(), valid_ms: Some(3_600_000) };
                self.cluster.submit(Command::Token { user: user.into(), verb }).await;
            }
            ["tofu-state", workspace] => self.write_tofu_state(workspace).await,
            ["backup", ref warnings @ ..] => self.run_plan(Task::Backup, warnings).await,
            ["verify"] => self.run_plan(Task::Verify, &[]).await,
            ["delivery", outcome] => self.deliver(outcome).await,
            ["run"] => self.start_run().await,
            ["exit", code] => self.end_newest_job(code.parse().unwrap()).await,
            [event, vm, ref arguments @ ..] => self.act_on_vm(event, vm, arguments).await,
            _ => panic!("unknown event {words:?}"),
        }
    }

    async fn act_on_vm(&mut self, event: &str, name: &str, arguments: &[&str]) {
        let state = self.state();
        let vm = state.vms.named(name).unwrap();
        let reports = match (event, arguments) {
            ("agent", []) => vec![VmReport::GuestReady],
            ("serving", []) => {
                let status = ServiceStatus::Running { is_steady: true, with_data: Some(Vec::new()) };
                vec![VmReport::GuestReady, VmReport::Service(ServiceStatus::Preparing), VmReport::Service(status)]
            }
            ("wrote", &[dir]) => vec![VmReport::UnmountedData(vec![dir.into()])],
            ("idle", []) => vec![VmReport::Idle],
            ("crash", []) => vec![VmReport::Failed { message: "it crashed".into(), may_retry: false }],
            ("used", &[path, percent]) => {
                let used_bytes = percent.parse().unwrap();
                let one =
                    FileSystem { path: path.into(), size_bytes: 100, used_bytes, inodes_percent: 1, is_full: false };
                vec![VmReport::FileSystems(vec![one])]
            }
            ("snapshot-due", []) => {
                vec![VmReport::SnapshotDue { due_ms: vm.next_snapshot_ms(state.clocks.wall()).unwrap() }]
            }
            ("switching", []) => {
                let copy = vm.operations.storage_move().unwrap().copy;
                vec![VmReport::StorageMove { copy, report: MoveReport::Paused(true) }]
            }
            _ => panic!("unknown event {event} {name} {arguments:?}"),
        };
        for report in reports {
            self.report_vm(vm, report).await;
        }
    }

    /// Plays agents without faults until they have nothing to do. A guest's agent answers only with `! agent VM`.
    pub(super) async fn settle(&mut self) {
        for _ in 0..100 {
            let state = self.state();
            let is_live =
                |node: Option<NodeId>| node.and_then(|id| state.nodes.get(id)).is_some_and(|node| node.is_live());
            let mut volumes = state.volumes.iter().filter(|volume| is_live(volume.target().or(volume.node)));
            let mut vms = state.vms.iter().filter(|vm| is_live(vm.power.node()));
            if let Some((volume, work)) = volumes.find_map(|volume| Some((volume, volume.work.as_ref()?.id))) {
                let report = match volume.awaits_old_disk() {
                    true => VolumeReport::Kept { work, layers: Vec::new() },
                    false => VolumeReport::Done { work, stored_bytes: 1 },
                };
                self.report_volume(volume, report).await;
            } else if let Some((vm, report)) = vms.find_map(|vm| Some((vm, next_report(vm)?))) {
                self.report_vm(vm, report).await;
            } else {
                return;
            }
        }
        panic!("the work does not end");
    }

    fn node(&self, name: &str) -> NodeId {
        self.state().nodes.named(name).unwrap().id
    }

    async fn report_vm(&mut self, vm: &Vm, report: VmReport) {
        self.report(
            vm.power.node().unwrap(),
            Command::VmReport { vm: vm.id, generation: vm.power.generation(), report },
        )
        .await;
    }

    async fn report_volume(&mut self, volume: &NamedVolume, report: VolumeReport) {
        self.report(volume.target().or(volume.node).unwrap(), Command::VolumeReport { volume: volume.id, report })
            .await;
    }

    pub(super) async fn report_platform(&mut self, node: NodeId, shared_storage: Option<&str>) {
        let platform = Platform {
            accelerator: "kvm".into(),
            machine_types: vec!["q35-7".into()],
            cpu_models: vec!["Nehalem".into()],
            shared_storage: shared_storage.map(Into::into),
            ..Platform::default()
        };
        self.report(node, Command::NodePlatform(platform)).await;
    }

    async fn renew_lease(&mut self, node: NodeId, counter: u64) {
        self.report(node, Command::LeaseRenew { counter, length_ms: 10_000, claim: self.cluster.engine.claim() }).await;
    }

    async fn join(&mut self, name: &str, role: &str) {
        let (secret_sha256, expires_ms) = ([1; 32], self.state().now().millis() + 600_000);
        self.cluster.submit(Command::InviteNew { secret_sha256, role: role.parse().unwrap(), expires_ms }).await;
        let (address, release) = (format!("{name}.invalid!5640"), "1".into());
        let join = Command::NodeJoin { secret_sha256, name: name.into(), address, entry_format: ENTRY_FORMAT, release };
        self.report(ALPHA, join).await;
        let node = self.node(name);
        let up = Command::NodeUp {
            host_boot: "a-boot".into(),
            hypervisor: "simulated".into(),
            memory_bytes: 8 << 30,
            cpus: 8,
            vcpus_max: None,
            arch: "x86_64".into(),
            disk_bytes: 0,
        };
        self.report(node, up).await;
        self.report(node, Command::ImageRegister { name: "tiny".into(), size_bytes: 8 << 20, sha256: "0".repeat(64) })
            .await;
        self.report_platform(node, None).await;
        self.renew_lease(node, 1).await;
        assert!(self.state().nodes.get(node).unwrap().is_live());
    }

    async fn finish_recovery(&mut self, name: &str) {
        let state = self.state();
        let vm = state.vms.named(name).unwrap();
        let recovery = vm.operations.recovery().unwrap();
        let taken_ms = state.now().millis();
        let backup =
            SavedBackup { plan: "nightly".into(), name: "web@now".into(), taken_ms, order: 1, volumes: Vec::new() };
        for report in [RecoveryReport::Chosen(backup), RecoveryReport::Done { skipped: Vec::new() }] {
            self.report(recovery.target, Command::RecoveryReport { vm: vm.id, attempt: recovery.attempt, report })
                .await;
        }
    }

    async fn report_stick(&mut self) {
        let stick = HostDevice {
            bus: Bus::Usb,
            address: "1-2".into(),
            id: "10c4:ea60".into(),
            serial: None,
            iommu_group: None,
            driver: None,
            description: "A stick".into(),
        };
        self.report(ALPHA, Command::report_host_devices(ALPHA, vec![stick])).await;
    }

    /// A small container image, unless `traits` says otherwise.
    async fn import(&mut self, name: &str, traits: &[&str]) {
        let mut info = ContainerInfo::default();
        let (mut format, mut size_bytes) = (DiskFormat::Oci, 1);
        for word in traits {
            match *word {
                "disk" => format = DiskFormat::Qcow2,
                "huge" => size_bytes = 8 << 30,
                "volume" => info.volumes = vec!["/data".into()],
                other => panic!("unknown trait {other}"),
            }
        }
        self.cluster.submit(Command::ImageImport { name: name.into(), request: ImportRequest::default() }).await;
        let attempt = self.state().images.named(name).unwrap().import.as_ref().unwrap().attempt;
        let disk = DiskImage { sha256: format!("{attempt:064x}"), format, virtual_bytes: 1, firmware: Firmware::Bios };
        let container = (format == DiskFormat::Oci).then(|| info.into());
        let report = ImportReport::Ready { disk, size_bytes, container };
        self.report(ALPHA, Command::ImageReport { name: name.into(), attempt, report }).await;
    }

    async fn data_key(&mut self) -> WrappedKey {
        self.report(ALPHA, Command::ClusterKey { verb: KeyVerb::Add { id: KEY.into() } }).await;
        WrappedKey { key_id: KEY.into(), sealed: Bytes::from_static(&[0; 60]) }
    }

    async fn set_secret(&mut self, name: &str, owner: &str) {
        let data_key = self.data_key().await;
        let engine = &self.cluster.engine;
        let submit =
            |verb| engine.submit(Principal::User(owner.into()), vec![Command::Secret { name: name.into(), verb }]);
        submit(SecretVerb::Create).await.unwrap();
        let id = engine.state().secrets.named(name).unwrap().id;
        submit(SecretVerb::Begin { id, upload: 1, data_key }).await.unwrap();
        submit(SecretVerb::Commit { upload: 1 }).await.unwrap();
    }

    async fn write_tofu_state(&mut self, workspace: &str) {
        let write = StateWrite {
            intent: WriteIntent::Update { lock: None },
            summary: StateSummary { serial: 1, lineage: "a".into(), sha256: [1; 32], md5: [1; 16], size_bytes: 2 },
            data_key: self.data_key().await,
            upload: 1,
            parts: 1,
            last_part: Bytes::from_static(b"{}"),
        };
        self.cluster.submit(Command::Tofu { name: workspace.into(), verb: TofuVerb::Write(write.into()) }).await;
    }

    /// A whole run that succeeds.
    async fn run_plan(&mut self, task: Task, warnings: &[&str]) {
        let name = self.state().plans.iter().next().unwrap().name.to_string();
        self.cluster.submit(Command::Plan { name: name.clone(), verb: PlanVerb::Start(task) }).await;
        let state = self.state();
        let plan = state.plans.named(&name).unwrap();
        let run = plan.task(task).run.unwrap();
        let mut reports = vec![PlanReport::Started { mount: "/".into() }];
        for vm in state.vms.iter().filter(|vm| task == Task::Backup && plan.selects(&state, vm)) {
            reports.push(PlanReport::SavedInRound { vm: vm.id, requested_ms: run.requested_ms, error: None });
        }
        reports.push(PlanReport::Warnings(warnings.iter().map(ToString::to_string).collect()));
        reports.push(PlanReport::Ended { error: None });
        for report in reports {
            self.report(
                ALPHA,
                Command::Plan { name: name.clone(), verb: PlanVerb::Report { task, run: run.id, report } },
            )
            .await;
        }
    }

    /// The outcome for the hook's first message.
    async fn deliver(&mut self, outcome: &str) {
        let state = self.state();
        let hook = state.hooks.iter().next().unwrap();
        let failure = Failure { position: 1, error: "receiver.invalid is private".into(), is_breaker_open: false };
        let verb = match outcome {
            "done" => HookVerb::Delivered { position: 1 },
            "failed" => HookVerb::Failed { epoch: hook.epoch, failure, action: FailureAction::Retry },
            _ => HookVerb::Failed { epoch: hook.epoch, failure, action: FailureAction::GiveUp },
        };
        self.report(ALPHA, Command::Hook { hook: hook.id, verb }).await;
        assert!(!self.cluster.read("risks.json").await.contains("receiver.invalid"), "a hook's error is private");
    }

    /// Creates the runs of job 1 that are due.
    async fn start_run(&mut self) {
        let state = self.state();
        let (version, due) = state.runs_due(JobId(1), state.wall_ms()).unwrap();
        let (runs_ms, done_ms, next_ms) = (due.runs_ms, due.done_ms, due.next_ms);
        self.report(ALPHA, Command::JobRuns { job: JobId(1), version, runs_ms, done_ms, next_ms }).await;
    }

    async fn end_newest_job(&mut self, code: u8) {
        let state = self.state();
        let job = state.jobs.iter().next_back().unwrap();
        let exit = JobExit {
            how: ExitKind::Code(code),
            out_of_memory: false,
            cpu_ms: 0,
            memory_peak_bytes: 0,
            started_ms: 0,
            ended_ms: 0,
            out_bytes: 0,
            err_bytes: 0,
            files_lost: None,
            leftover_processes: 0,
            oom_kills: 0,
            limit: None,
        };
        for report in [JobReport::Started { pid: 7, adapter: "process".into() }, JobReport::Ended { exit }] {
            self.report(ALPHA, Command::JobReport { job: job.id, attempt: job.attempt, report }).await;
        }
    }
}

fn next_report(vm: &Vm) -> Option<VmReport> {
    if vm.power.actual() == ActualState::Stopping {
        return Some(VmReport::Ended);
    }
    if let Some(job) = vm.operations.disk_job() {
        let operation = vm.operations.get(job.kind())?;
        if !operation.is_irreversible {
            return Some(VmReport::Irreversible { operation: operation.id? });
        }
        let memory = Ok(MemoryFile { bytes: 1, sha256: String::new(), xxh3: None });
        let outcome = match vm.is_saving_memory() {
            true => DiskJobOutcome::Saved { stored_bytes: 1, memory },
            false => DiskJobOutcome::Done { stored_bytes: 1, was_frozen: false },
        };
        return Some(VmReport::DiskJob { job, outcome, operation: operation.id });
    }
    let settings = vm.power.run().device_round.map(|round| DeviceChange::Settings { round });
    let change = vm.devices.plugs().iter().find_map(|plug| plug.pending_change()).or(settings);
    match vm.power.actual() {
        ActualState::Deleting => Some(VmReport::Removed),
        ActualState::Starting => Some(VmReport::Started { pid: 7 }),
        ActualState::Running if vm.power.run().hardware.is_none() => {
            let [accelerator, machine_type, cpu_model] = ["kvm", "q35-7", "Nehalem"].map(str::to_owned);
            let hardware = VirtualHardware { accelerator, machine_type, cpu_model, cpu_features: Default::default() };
            Some(VmReport::Hardware(hardware.into()))
        }
        _ => Some(VmReport::Device { change: change?, error: None }),
    }
}
