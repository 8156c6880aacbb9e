//! Every region counts with the same keys at once, before, during and after a cut.

use super::{LAYOUTS, World, check};
use crate::connection::Connection;
use crate::faults::Fault;
use crate::machine::{PORT, name};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Each write, and the read of its total. `#` stands for a number that is drawn for each write.
const COUNTS: [(&str, &str); 5] = [
    ("INCRBYFLOAT spent #", "GET spent"),
    ("HINCRBYFLOAT account spent #", "HGET account spent"),
    ("ZINCRBY ranking # ann", "ZSCORE ranking ann"),
    ("PFADD visitors #", "PFCOUNT visitors"),
    ("PFADD {m}# #; PFMERGE {m} {m}#", "PFCOUNT {m}"),
];

/// Runs each write eight times in every region at about the same time, and records the numbers. A region has only one
/// client, because each simulated machine slows down all later steps.
fn count(world: &mut World, random: &mut StdRng, uses_multi: bool, numbers: &mut Vec<f64>) -> Result<(), String> {
    let running = Rc::new(Cell::new(world.regions.len()));
    for region in world.regions.clone() {
        let own: Vec<f64> = (0..8).map(|_| f64::from(random.random_range(-4_000..4_000i32)) / 4.0).collect();
        let mut steps: Vec<(String, u64)> = Vec::new();
        for (write, _) in COUNTS {
            for number in &own {
                let mut lines = write.replace('#', &number.to_string());
                if uses_multi && random.random_bool(0.5) {
                    lines = format!("MULTI; {lines}; EXEC");
                }
                steps.push((lines, random.random_range(1..20u64)));
            }
        }
        numbers.extend(own);
        let (node, running) = (region[random.random_range(0..region.len())], running.clone());
        world.run.spawn_client(async move {
            let mut connection = Connection::open((name(node), PORT)).await?;
            for (lines, pause_ms) in steps {
                for line in lines.split("; ") {
                    connection.run(line).await?;
                }
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
            running.set(running.get() - 1);
            Ok(())
        });
    }
    if world.run.wait(60_000, |_| running.get() == 0)? { Ok(()) } else { Err("the clients did not finish".to_owned()) }
}

#[test]
fn float_increments_and_hyperloglogs_merge_on_a_healthy_link_and_after_a_cut() {
    let cases = [(LAYOUTS[2], "regional", 1), (LAYOUTS[1], "local", 2), (LAYOUTS[2], "local", 3)];
    check(&cases, |(layout, kind, seed)| {
        let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::new(layout, kind, None, seed)?);
        let (cut, mut numbers) = (Fault::Split(world.regions[1].clone()), Vec::new());
        for round in 0..3 {
            if round == 1 {
                world.run.begin(&cut);
                world.run.pass(3_000)?;
            } else if round == 2 {
                world.run.end(&cut);
            }
            count(&mut world, &mut random, kind == "local", &mut numbers)?;
        }
        let elements: Vec<String> = numbers.iter().map(f64::to_string).collect();
        world.ask(0, &format!("PFADD everyone {}", elements.join(" ")))?;
        world.ask(0, &format!("SET sum {}", numbers.iter().sum::<f64>()))?;
        world.converge()?;
        let (visitors, sum) = (world.ask(0, "PFCOUNT everyone")?, world.ask(0, "GET sum")?);
        for node in [world.regions[0][0], world.regions[1][1]] {
            for (_, read) in COUNTS {
                let expected = if read.starts_with("PF") { &visitors } else { &sum };
                let found = world.ask(node, read)?;
                if found != *expected {
                    return Err(format!("{read} at n{node} is {found} instead of {expected}"));
                }
            }
        }
        Ok(())
    });
}
