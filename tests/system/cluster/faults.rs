//! Machines die and are cut off: nothing that was acknowledged is lost, nothing happens twice, and who can't know says so.

use super::clients::{Writers, check_jobs, write_jobs};
use super::lab::{Lab, NAMES, Node, await_same, cluster, leader, until};
use rustix::process::Signal;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

/// What became of a write may be unknown if it was under way when one died, and of no other.
#[test]
fn whoever_leads_may_be_killed() {
    const DEATHS: usize = 4;
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let writers = Writers::begin(&nodes);
    for _ in 0..DEATHS {
        writers.await_more(5, &[0, 1, 2]);
        let leads = leader(&nodes);
        nodes[leads].kill();
        writers.await_more(15, &[(leads + 1) % 3, (leads + 2) % 3]);
        nodes[leads].start(&[]);
    }
    writers.await_more(5, &[0, 1, 2]);
    let records = writers.end();
    let unknown: usize = records.iter().map(|record| record.unknown.len()).sum();
    assert!(unknown <= DEATHS * nodes.len(), "{unknown} writes of unknown outcome, which is more than were under way");
    check_jobs(&nodes, &records);
}

/// Asks for what only a node knows that was just cut off: over a connection that was good, and when nobody has missed that node yet.
fn is_missed(node: &Node, path: &str) {
    let (path, (answered, answer)) = (node.path(path), std::sync::mpsc::channel());
    std::thread::spawn(move || answered.send(std::fs::read(path)));
    let read = answer.recv_timeout(Duration::from_secs(30)).expect("an answer, though that node gives none");
    let error = read.unwrap_err();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::HOSTDOWN.raw_os_error()), "{error}");
}

#[test]
fn who_is_cut_off_says_so_and_goes_on_reading() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    nodes[0].new_object("vms/new", "name=seen image=tiny").unwrap();
    let alone = leader(&nodes);
    let others = [(alone + 1) % 3, (alone + 2) % 3];
    let there = nodes[0].new_object("vms/new", &format!("name=there image=tiny node={}", NAMES[alone])).unwrap();
    nodes[0].write("vms/there/ctl", "start\n").unwrap();
    assert_eq!(nodes[others[0]].value_of_wait(&there), "running");
    nodes[others[0]].read("vms/there/log");
    await_same(&nodes);
    lab.cut_off(&[alone]);
    is_missed(&nodes[others[0]], "vms/there/log");
    until("that it notices", || nodes[alone].value("status", "quorum").unwrap() == "no");
    assert_eq!(nodes[alone].value("vms/seen/status", "state").unwrap(), "defined", "reads go on");
    let begun = Instant::now();
    let refused = nodes[alone].write("users/new", "name=minority\n").unwrap_err();
    let errno = refused.raw_os_error();
    let expected = [rustix::io::Errno::AGAIN, rustix::io::Errno::TIMEDOUT].map(|e| Some(e.raw_os_error()));
    assert!(expected.contains(&errno), "{refused}");
    assert!(nodes[alone].try_read("sync").is_err(), "it can't know");
    // Go makes each file one that does not wait, and hears of no poll(2) that would end an EAGAIN; Python writes again when it closes.
    let flags = i32::try_from(rustix::fs::OFlags::NONBLOCK.bits()).unwrap();
    let file = std::fs::File::options().write(true).custom_flags(flags).open(nodes[alone].path("users/new"));
    let mut file = file.unwrap();
    let [first, second] = [(); 2].map(|()| file.write(b"name=twice\n").unwrap_err().raw_os_error());
    let polls = [rustix::io::Errno::BUSY, rustix::io::Errno::TIMEDOUT].map(|e| Some(e.raw_os_error()));
    assert!(polls.contains(&first) && first == second, "{first:?} {second:?}");
    assert!(begun.elapsed() < Duration::from_secs(90), "each of these four has a deadline of ten seconds");
    until("another leader", || nodes[others[0]].makes_user("majority"));
    until("a quorum", || nodes[others[1]].value("status", "quorum").unwrap() == "yes");
    lab.carry_all();
    until("that it is back", || {
        nodes[alone].value("status", "quorum").unwrap() == "yes" && nodes[alone].try_read("sync").is_ok()
    });
    assert!(nodes[alone].read("users/list").contains("majority"));
    await_same(&nodes);
}

#[test]
fn a_line_that_works_one_way_only_stops_nobody_else() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let leads = leader(&nodes);
    let (deaf, other) = ((leads + 1) % 3, (leads + 2) % 3);
    let mut records = Vec::new();
    for pair in [(leads, deaf), (deaf, leads)] {
        lab.drop_from_to(&[pair]);
        let wrote = write_jobs(&nodes[other], &format!("w{}{}", pair.0, pair.1), 10);
        assert!(!wrote.acknowledged.is_empty());
        lab.carry_all();
        until("that all are back", || nodes.iter().all(|node| node.try_read("sync").is_ok()));
        records.push(wrote);
        check_jobs(&nodes, &records);
    }
}

#[test]
fn who_stood_still_catches_up() {
    stands_still(Duration::ZERO);
}

/// The leader is stopped, for this long at least, while the others go on.
fn stands_still(least: Duration) {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let leads = leader(&nodes);
    let other = (leads + 1) % 3;
    let begun = Instant::now();
    nodes[leads].signal(Signal::STOP);
    until("another leader", || nodes[other].makes_user("meanwhile"));
    let wrote = write_jobs(&nodes[other], "s", 50);
    std::thread::sleep(least.saturating_sub(begun.elapsed()));
    nodes[leads].signal(Signal::CONT);
    until("that it is back", || nodes[leads].try_read("sync").is_ok());
    assert!(nodes[leads].read("users/list").contains("meanwhile"));
    check_jobs(&nodes, &[wrote]);
}

mod slow {
    use super::*;

    /// Who was told that it is not known, or that nothing was done, may have done it elsewhere by the time the lines are back.
    #[test]
    fn nothing_of_who_was_cut_off_happens_late() {
        let lab = Lab::new(3);
        let nodes = cluster(&lab, 3);
        let alone = (leader(&nodes) + 1) % 3;
        lab.cut_off(&[alone]);
        let write = |name: &str| nodes[alone].write("users/new", &format!("name={name}\n"));
        std::thread::scope(|scope| {
            let tried = ["first", "second", "third"].map(|name| scope.spawn(move || write(name)));
            tried.into_iter().for_each(|tried| drop(tried.join().unwrap().unwrap_err()));
        });
        assert_eq!(nodes[alone].value("status", "quorum").unwrap(), "no");
        lab.carry_all();
        until("that it is back", || write("later").is_ok());
        await_same(&nodes);
        let list = nodes[alone].read("users/list");
        assert!(!["first", "second", "third"].iter().any(|name| list.contains(name)), "{list}");
    }
}

/// The long forms: a minute's freeze, and a thousand acknowledged writes under random faults.
mod soak {
    use super::*;
    use crate::cluster::states::check_states;

    /// Longer than any lease, and than TCP waits before it sends again.
    #[test]
    fn who_stood_still_for_a_minute_catches_up() {
        stands_still(Duration::from_secs(60));
    }

    /// What can happen to a machine.
    #[derive(Debug, Clone, Copy)]
    enum Fault {
        Killed,
        Stopped,
        CutOff,
        /// One of the others hears nothing of it.
        HalfHeard,
        /// Cut off, and back, and cut off.
        Flapping,
    }

    const FAULTS: [Fault; 5] = [Fault::Killed, Fault::Stopped, Fault::CutOff, Fault::HalfHeard, Fault::Flapping];

    /// It happens for so long, and is over.
    fn befall(lab: &Lab, node: &mut Node, fault: Fault, lasts: Duration) {
        let begun = Instant::now();
        match fault {
            Fault::Killed => node.kill(),
            Fault::Stopped => node.signal(Signal::STOP),
            Fault::CutOff => lab.cut_off(&[node.at]),
            Fault::HalfHeard => lab.drop_from_to(&[(node.at, (node.at + 1) % 3)]),
            Fault::Flapping => {
                while begun.elapsed() < lasts {
                    lab.cut_off(&[node.at]);
                    std::thread::sleep(Duration::from_millis(400));
                    lab.carry_all();
                    std::thread::sleep(Duration::from_millis(300));
                }
            }
        }
        std::thread::sleep(lasts.saturating_sub(begun.elapsed()));
        match fault {
            Fault::Killed => node.start(&[]),
            Fault::Stopped => node.signal(Signal::CONT),
            Fault::CutOff | Fault::HalfHeard | Fault::Flapping => lab.carry_all(),
        }
    }

    /// A client writes through each node the whole time, also through the one that something happens to.
    #[test]
    fn a_thousand_acknowledged_writes_under_random_faults() {
        let lab = Lab::new(3);
        let mut nodes = cluster(&lab, 3);
        let mut random = u64::from(std::process::id()) | 1;
        let mut below = move |most: u64| {
            // xorshift64 (Marsaglia 2003).
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % most
        };
        let writers = Writers::begin(&nodes);
        writers.await_more(5, &[0, 1, 2]);
        for round in 1.. {
            let victim = usize::try_from(below(3)).unwrap();
            // Now and then for longer than a write waits for its outcome, which is ten seconds.
            let lasts_ms = if below(8) == 0 { 12_000 } else { 200 + below(1_800) };
            let fault = FAULTS[round % FAULTS.len()];
            println!("{round}: {} {fault:?} for {lasts_ms} ms", NAMES[victim]);
            befall(&lab, &mut nodes[victim], fault, Duration::from_millis(lasts_ms));
            writers.await_more(5, &[0, 1, 2]);
            let acknowledged = writers.acknowledged();
            if acknowledged >= 1_000 && round >= 2 * FAULTS.len() {
                break;
            }
            assert!(round < 60, "{acknowledged} acknowledged after {round} rounds");
        }
        check_jobs(&nodes, &writers.end());
        check_states(&lab, &nodes);
    }
}
