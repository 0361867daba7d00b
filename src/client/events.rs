//! The reader of an `events` file.

use crate::file::{File, LineReader};
use crate::{Cluster, Error};
use blixard_ninep::linux::open;
use std::collections::VecDeque;

/// One change in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The sequence number of its transaction, which may have several events.
    pub seq: u64,
    /// The time, in RFC 3339.
    pub time: String,
    /// The directory of its object, such as `vms/7`.
    pub object: String,
    /// What has happened, such as `running`. A message may follow the first word.
    pub text: String,
}

/// A stream of events, from [`Cluster::events`].
pub struct Events {
    cluster: Cluster,
    reader: LineReader,
    /// The rest of the last read.
    lines: VecDeque<String>,
}

impl Events {
    pub(crate) async fn open(cluster: &Cluster, directory: &str) -> Result<Events, Error> {
        let file = File::open(cluster, &format!("{directory}/events"), open::READ_ONLY).await?;
        Ok(Events { cluster: cluster.clone(), reader: LineReader::new(file), lines: VecDeque::new() })
    }

    /// Waits for the next event. None means that the stream's object is gone. Dropping the future loses no event.
    ///
    /// # Errors
    /// [`Error::EventsLost`] if the reader has fallen too far behind.
    pub async fn next(&mut self) -> Result<Option<Event>, Error> {
        loop {
            while let Some(line) = self.lines.pop_front() {
                if let Some(oldest) = end_of_gap(&line) {
                    return Err(Error::EventsLost { oldest });
                }
                if let Some(event) = parse(&line) {
                    return Ok(Some(event));
                }
            }
            let Some(text) = self.reader.next_lines().await? else { return Ok(None) };
            self.lines.extend(text.lines().map(str::to_owned));
        }
    }

    /// Continues with the events whose sequence number is `seq` or higher.
    pub async fn resume(&mut self, seq: u64) -> Result<(), Error> {
        // On the old descriptor, an abandoned read may have events from before the move.
        let file = File::open(&self.cluster, &self.reader.file.path, open::READ_WRITE).await?;
        file.write(format!("from={seq}\n").as_bytes()).await?;
        self.reader = LineReader::new(file);
        self.lines.clear();
        Ok(())
    }
}

fn parse(line: &str) -> Option<Event> {
    let (seq, rest) = line.split_once(' ')?;
    let (time, rest) = rest.split_once(' ')?;
    let (object, text) = rest.split_once(' ')?;
    Some(Event { seq: seq.parse().ok()?, time: time.to_owned(), object: object.to_owned(), text: text.to_owned() })
}

fn end_of_gap(line: &str) -> Option<u64> {
    let (_, rest) = line.strip_prefix("# lost")?.split_once("from=")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
