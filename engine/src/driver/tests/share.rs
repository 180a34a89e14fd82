//! Tests of the time that background tasks take from a busy loop.

use std::cell::Cell;
use std::rc::Rc;

use super::*;
use crate::steps::YieldOnce;

#[test]
fn busy_loop_runs_after_each_long_background_step() {
    const STEPS: u32 = 20;
    let most_in_a_row = on_shard(|ring, runtime| async move {
        let steps = Rc::new(Cell::new(0));
        let (counted, inner) = (Rc::clone(&steps), runtime.clone());
        runtime.spawn(Class::Background, async move {
            for _ in 0..STEPS {
                let end = inner.now().after_nanos(MS / 4);
                while inner.now() < end {}
                counted.set(counted.get() + 1);
                YieldOnce::default().await;
            }
        });
        let (mut before, mut most) = (0, 0);
        host(&ring, &runtime, HostOptions::default(), |_, _| {
            most = most.max(steps.get() - std::mem::replace(&mut before, steps.get()));
            if before == STEPS { Turn::Stop } else { Turn::Busy }
        })
        .await;
        most
    });
    assert_eq!(most_in_a_row, 1);
}
