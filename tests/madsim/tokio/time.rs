//! madsim's timers, rounded up to whole milliseconds as in tokio. With madsim's nanoseconds two timers would almost
//! never fire together, so their tasks would not race.

use madsim::time::{Sleep, TimeHandle};
use std::pin::Pin;

pub use madsim::time::{Duration, Instant, Interval, MissedTickBehavior, interval};

#[derive(Debug)]
pub struct Elapsed;

pub fn sleep_until(deadline: Instant) -> Sleep {
    let start = Instant::now() - TimeHandle::current().elapsed();
    let millis = (deadline - start).as_nanos().div_ceil(1_000_000);
    let mut sleep = madsim::time::sleep_until(deadline);
    // Unlike the constructor, this accepts a deadline that is less than a millisecond away.
    Pin::new(&mut sleep).reset(start + Duration::from_millis(millis as u64));
    sleep
}

pub fn sleep(duration: Duration) -> Sleep {
    sleep_until(Instant::now() + duration)
}

pub async fn timeout_at<F: Future>(deadline: Instant, work: F) -> Result<F::Output, Elapsed> {
    tokio::select! {
        biased;
        output = work => Ok(output),
        () = sleep_until(deadline) => Err(Elapsed),
    }
}

pub fn timeout<F: Future>(limit: Duration, work: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
    timeout_at(Instant::now() + limit, work)
}
