//! Workload for jobs: submits them, writes their input, sends ctl verbs and checks what the tree shows.

use crate::attempts::{JobBehaviour, TOKEN};
use crate::history::ClientOutcome;
use crate::queue_client;
use crate::random::Random;
use crate::tree_client::Client;
use crate::world::World;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The most unfinished jobs at a time. More would slow the simulation without adding coverage.
const JOBS_MAX: usize = 24;
/// Clients only act on this many of the newest jobs.
const RECENT: usize = 20;

pub struct JobClient {
    pub world: Arc<World>,
    pub node: usize,
    pub tree: Client,
    /// The newest version of each job that this client has seen.
    pub seen: BTreeMap<u64, u64>,
}

/// A random command: its attributes and its expected behavior.
fn command(random: &mut Random) -> (String, JobBehaviour) {
    let ends = |after_ms, code, prints: &str| JobBehaviour::Exit { after_ms, code, output: prints.to_owned() };
    match random.below(22) {
        0..3 => ("cmd=true".to_owned(), ends(0, 0, "")),
        3 => ("cmd=false".to_owned(), ends(0, 1, "")),
        4..6 => {
            let code = random.between(1, 200) as u8;
            (format!("cmd='exit {code}'"), ends(0, code, ""))
        }
        6..9 => {
            let ms = random.between(50, 1_500);
            (format!("cmd='sleep {ms}ms'"), ends(ms, 0, ""))
        }
        9..12 => {
            let s = random.between(2, 12);
            (format!("argv=\"sleep\\n{s}s\""), ends(s * 1_000, 0, ""))
        }
        12..14 => ("cmd='sleep 1h'".to_owned(), ends(3_600_000, 0, "")),
        14..16 => {
            let word = random.below(1_000);
            (format!("cmd='echo to be {word}'"), ends(0, 0, &format!("to be {word}\n")))
        }
        // Only a timeout, deadline or cancellation ends these.
        16..18 => {
            let ms = random.between(1_000, 25_000);
            (format!("cmd='sleep 1h' deadline={ms}ms"), ends(3_600_000, 0, ""))
        }
        _ => ("cmd=cat in=open".to_owned(), JobBehaviour::Copy),
    }
}

/// Random job attributes, each preceded by a space. `others` are the possible dependencies.
fn random_attrs(random: &mut Random, nodes: &[String], others: &[u64], has_no_deadline: bool) -> String {
    let mut text = String::new();
    let mut add = |word: String| text = format!("{text} {word}");
    if random.percent(20) {
        add(format!("timeout={}ms", random.between(300, 8_000)));
    }
    if has_no_deadline && random.percent(15) {
        add(format!("deadline={}ms", random.between(1_000, 20_000)));
    }
    if random.percent(15) {
        add(format!("at={}ms", random.between(500, 12_000)));
    }
    if random.percent(40) {
        add(format!("retries={} backoff={}ms", random.below(4), random.below(1_500)));
    }
    if random.percent(50) {
        add("on-lost=fail".to_owned());
    }
    if random.percent(50) {
        add(format!("queue={}", queue_client::random_queue(random)));
    }
    if random.percent(35) && !others.is_empty() {
        let after: Vec<String> =
            (0..random.between(1, 3)).filter_map(|_| random.pick(others)).map(u64::to_string).collect();
        let when = if random.percent(50) { "any-end" } else { "all-ok" };
        add(format!("after={} when={when}", after.join(",")));
    }
    if random.percent(50) {
        add(format!("priority={}", random.below(10)));
    }
    if random.percent(8) {
        add(format!("need={}", random.pick(&["ssd", "gpu"]).copied().unwrap_or_default()));
    }
    if random.percent(8) {
        add(format!("node={}", random.pick(nodes).map(String::as_str).unwrap_or_default()));
    }
    if random.percent(50) {
        add(format!("keep={}ms", random.between(0, 20_000)));
    }
    let memory = random.pick(&["16M", "64M", "64M", "256M", "512M"]).copied().unwrap_or_default();
    add(format!("cpus={} memory={memory} disk=1M", random.between(1, 4)));
    text
}

impl JobClient {
    /// Runs until the node stops.
    pub async fn run(mut self) {
        loop {
            let pause = self.world.random().between(100, 800 * self.world.nodes as u64);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            if !self.world.busy.load(Ordering::Relaxed) {
                continue;
            }
            let choice = self.world.random().below(100);
            match choice {
                0..3 => self.overload_node().await,
                3..50 => self.new_job().await,
                50..75 => self.send_verb().await,
                75..90 => self.check_status().await,
                _ => self.wait(),
            }
        }
    }

    fn recent(&self) -> Vec<u64> {
        let reference = self.world.reference();
        reference.whole.jobs.iter().rev().take(RECENT).map(|job| job.id.0).collect()
    }

    async fn new_job(&mut self) {
        let open = self.world.reference().state.jobs.iter().filter(|job| !job.state.is_final()).count();
        if open >= JOBS_MAX {
            return;
        }
        let token = self.world.history().next_token();
        let others = self.recent();
        let nodes: Vec<String> = (0..self.world.nodes).map(|index| self.world.name_of(index)).collect();
        let (text, behavior, keyed, twice) = {
            let mut random = self.world.random();
            let (command, behavior) = command(&mut random);
            let none = if behavior != JobBehaviour::Copy && random.percent(70) { " in=none" } else { "" };
            let keyed = random.percent(40);
            let key = if keyed { format!(" id=k{token}") } else { String::new() };
            let attrs = random_attrs(&mut random, &nodes, &others, !command.contains("deadline="));
            let is_array = behavior != JobBehaviour::Copy && token.is_multiple_of(8);
            let array = if is_array { format!(" count=3 running-max={}", 1 + token / 8 % 2) } else { String::new() };
            (
                format!("{command}{none} env={TOKEN}={token}{attrs}{array}{key}"),
                behavior,
                keyed,
                keyed && random.percent(40),
            )
        };
        self.world.attempts().set_behaviour(token, behavior.clone());
        self.world.history().submit(token, format!("jobs/new {text}"), keyed);
        let tree = queue_client::random_user(&self.world, &self.tree);
        let response = tree.request("jobs/new", &text).await;
        self.world.history().record_outcome(
            token,
            ClientOutcome::from_response(&response.as_ref().map(drop).map_err(Clone::clone), ClientOutcome::Done),
        );
        if twice {
            let again = tree.request("jobs/new", &text).await;
            if let (Ok(first), Ok(again)) = (&response, &again)
                && first != again
            {
                self.world.violation(format!("'{text}' gave job {first} and then job {again}"));
            }
        }
        if let (Ok(id), JobBehaviour::Copy) = (&response, &behavior)
            && let Ok(id) = id.trim().parse()
        {
            self.write_input(id, token).await;
        }
    }

    /// Submits more jobs of one class than a node can run at once, so that priority decides their order.
    async fn overload_node(&mut self) {
        let node = self.world.name_of(self.world.random().index(self.world.nodes));
        for _ in 0..5 {
            let priority = self.world.random().below(10);
            let attrs = format!("node={node} cpus=4 memory=64M disk=1M priority={priority} keep=5s");
            submit_sleep(&self.world, &self.tree, 3_000, &attrs).await;
        }
    }

    /// Writes the job's input in chunks, with pauses. Closing the file ends the input, unless the close is lost.
    async fn write_input(&self, job: u64, token: u64) {
        let chunks = self.world.random().below(5);
        let Ok(input) = self.tree.open_for_writing(&format!("jobs/{job}/in")) else { return };
        for index in 0..chunks {
            let pause = self.world.random().below(1_500);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let chunk = format!("{token}.{index};");
            let at = self.world.inputs().record_write(job, chunk.clone());
            let response = input.write(&chunk).await;
            self.world.inputs().record_outcome(job, at, ClientOutcome::from_response(&response, ClientOutcome::Done));
        }
        let pause = self.world.random().below(1_500);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        drop(input);
        if self.world.random().percent(30) {
            let _ = self.tree.write(&format!("jobs/{job}/ctl"), "go").await;
        }
    }

    async fn send_verb(&mut self) {
        let recent = self.recent();
        let active: Vec<u64> = {
            let reference = self.world.reference();
            reference.state.jobs.iter().filter(|job| job.is_active()).map(|job| job.id.0).collect()
        };
        let failed_dependencies: Vec<u64> = {
            let reference = self.world.reference();
            let jobs = &reference.whole.jobs;
            let dependencies = jobs.iter().flat_map(|job| &job.spec.after);
            dependencies
                .filter(|id| jobs.state_of(**id).is_some_and(|state| state.may_be_retried()))
                .map(|id| id.0)
                .collect()
        };
        let with_lost_results: Vec<u64> = {
            let state = &self.world.reference().whole;
            let lost = state.jobs.iter().filter(|job| state.has_lost_results(job.summary()));
            lost.map(|job| job.array_parent().unwrap_or(job.id).0).collect()
        };
        let (job, verb) = {
            let mut random = self.world.random();
            let verbs = ["cancel", "cancel", "retry", "retry dependents=yes", "retry lost=yes", "delete", "go"];
            let verb = random.pick(&verbs).copied().unwrap_or_default();
            // Prefer active jobs, since the others are cancelled often enough.
            let candidates = match verb {
                "cancel" if random.percent(70) => &active,
                "retry dependents=yes" if !failed_dependencies.is_empty() => &failed_dependencies,
                "retry lost=yes" if !with_lost_results.is_empty() => &with_lost_results,
                _ => &recent,
            };
            let Some(job) = random.pick(candidates).copied() else { return };
            (job, verb)
        };
        let token = self.world.history().next_token();
        self.world.history().submit(token, format!("jobs/{job} {verb}"), true);
        let response = self.tree.write(&format!("jobs/{job}/ctl"), &format!("{verb} id=k{token}")).await;
        self.world.history().record_outcome(token, ClientOutcome::from_response(&response, ClientOutcome::Unchanged));
    }

    /// Checks that a job's version never decreases on one node, and that a final state shown is one that the job
    /// reached.
    async fn check_status(&mut self) {
        let recent = self.recent();
        let Some(job) = self.world.random().pick(&recent).copied() else { return };
        let Ok(status) = self.tree.read(&format!("jobs/{job}/status")).await else { return };
        let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
        let version = field("version").and_then(|version| version.parse().ok()).unwrap_or(0);
        let newest = self.seen.entry(job).or_default();
        if version < *newest {
            self.world.violation(format!(
                "node {} shows version {version} of job {job} after version {newest}",
                self.node + 1
            ));
        }
        *newest = version.max(*newest);
        check_shown(&self.world, job, field("state").unwrap_or_default());
    }

    /// Waits for a job in the background, without a timeout.
    fn wait(&self) {
        let recent = self.recent();
        let Some(job) = self.world.random().pick(&recent).copied() else { return };
        let (world, tree) = (self.world.clone(), self.tree.clone());
        tokio::spawn(async move {
            if let Ok(word) = tree.read(&format!("jobs/{job}/wait")).await {
                check_ended(&world, job, word.trim());
            }
        });
    }
}

/// Submits a job that sleeps.
pub async fn submit_sleep(world: &World, tree: &Client, max_ms: u64, attrs: &str) {
    let token = world.history().next_token();
    let ms = world.random().between(500, max_ms);
    let text = format!("cmd='sleep {ms}ms' in=none env={TOKEN}={token} {attrs}");
    world.attempts().set_behaviour(token, JobBehaviour::Exit { after_ms: ms, code: 0, output: String::new() });
    world.history().submit(token, format!("jobs/new {text}"), false);
    let response = tree.request("jobs/new", &text).await.map(drop);
    world.history().record_outcome(token, ClientOutcome::from_response(&response, ClientOutcome::Done));
}

/// Checks that a final state shown by the tree is one that the job reached.
fn check_shown(world: &World, job: u64, word: &str) {
    if !["pending", "ready", "assigned", "running"].contains(&word) {
        check_ended(world, job, word);
    }
}

fn check_ended(world: &World, job: u64, word: &str) {
    let known = world.reference().jobs.record(job).map(|known| (known.removed, known.ends.clone()));
    let Some((gone, ends)) = known else {
        world.violation(format!("job {job} is visible but was never created"));
        return;
    };
    let was_reached = ends.iter().any(|(_, _, state)| state.to_string() == word) || (gone && word == "deleted");
    if !was_reached {
        world.violation(format!("job {job} is shown as {word}, but its outcomes were {ends:?}"));
    }
}

/// The chunks written to each job's input, with the outcome of each write.
#[derive(Default)]
pub struct InputHistory(BTreeMap<u64, Vec<(String, ClientOutcome)>>);

impl InputHistory {
    fn record_write(&mut self, job: u64, chunk: String) -> usize {
        let chunks = self.0.entry(job).or_default();
        chunks.push((chunk, ClientOutcome::Unknown));
        chunks.len() - 1
    }

    fn record_outcome(&mut self, job: u64, at: usize, outcome: ClientOutcome) {
        if let Some(chunk) = self.0.get_mut(&job).and_then(|chunks| chunks.get_mut(at)) {
            chunk.1 = outcome;
        }
    }

    /// Checks that a job's input consists of the acknowledged chunks, in order. A chunk with an unknown outcome may
    /// appear once.
    pub fn check(&self, job: u64, input: &[u8]) -> Option<String> {
        let written = self.0.get(&job).map(Vec::as_slice).unwrap_or_default();
        let text = String::from_utf8_lossy(input);
        let mut got: Vec<&str> = text.split_inclusive(';').collect();
        for (chunk, _) in written.iter().filter(|(_, outcome)| *outcome == ClientOutcome::Unknown) {
            if let Some(at) = got.iter().position(|other| other == chunk) {
                got.remove(at);
            }
        }
        let acknowledged: Vec<&str> =
            written.iter().filter(|(_, outcome)| *outcome == ClientOutcome::Done).map(|(chunk, _)| &**chunk).collect();
        (got != acknowledged).then(|| format!("job {job} received the input '{text}', but the writes were {written:?}"))
    }
}
