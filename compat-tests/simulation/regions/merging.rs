//! Every region counts with the same keys at once, before, during and after a cut.

use super::{LAYOUTS, World, check};
use crate::faults::Fault;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Each write, and the read of its total. `#` stands for a number that is drawn for each write.
const COUNTS: [(&str, &str); 5] = [
    ("INCRBYFLOAT spent #", "GET spent"),
    ("HINCRBYFLOAT account spent #", "HGET account spent"),
    ("ZINCRBY ranking # ann", "ZSCORE ranking ann"),
    ("PFADD visitors #", "PFCOUNT visitors"),
    ("PFADD {m}# #; PFMERGE {m} {m}#", "PFCOUNT {m}"),
];

/// Runs each write in every region at about the same time, and records the numbers.
fn count(world: &mut World, random: &mut StdRng, uses_multi: bool, numbers: &mut Vec<f64>) -> Result<(), String> {
    let mut sent = Vec::new();
    for region in world.regions.clone() {
        let number = f64::from(random.random_range(-4_000..4_000i32)) / 4.0;
        numbers.push(number);
        for (write, _) in COUNTS {
            let mut lines = write.replace('#', &number.to_string());
            if uses_multi && random.random_bool(0.5) {
                lines = format!("MULTI; {lines}; EXEC");
            }
            let commands = lines.split("; ").map(|line| line.split(' ').map(str::to_owned).collect()).collect();
            sent.push((world.run.send_all(region[random.random_range(0..region.len())], commands), lines));
        }
        world.run.pass(random.random_range(1..50))?;
    }
    for (awaited, lines) in sent {
        let reply = world.run.reply(&awaited)?;
        if reply.is_error() {
            return Err(format!("{lines}: {reply}"));
        }
    }
    Ok(())
}

#[test]
fn float_increments_and_hyperloglogs_merge_on_a_healthy_link_and_after_a_cut() {
    let cases = [(LAYOUTS[2], "regional", 1), (LAYOUTS[1], "local", 2), (LAYOUTS[2], "local", 3)];
    check(&cases, |(layout, kind, seed)| {
        let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::new(layout, kind, None, seed)?);
        let (cut, mut numbers) = (Fault::Split(world.regions[1].clone()), Vec::new());
        for round in 0..24 {
            if round == 10 {
                world.run.begin(&cut);
                world.run.pass(3_000)?;
            } else if round == 15 {
                world.run.end(&cut);
            }
            count(&mut world, &mut random, kind == "local", &mut numbers)?;
        }
        let elements: Vec<String> = numbers.iter().map(f64::to_string).collect();
        world.ask(0, &format!("PFADD everyone {}", elements.join(" ")))?;
        world.ask(0, &format!("SET sum {}", numbers.iter().sum::<f64>()))?;
        world.converge()?;
        for node in world.nodes() {
            for (_, read) in COUNTS {
                let expected = world.ask(node, if read.starts_with("PF") { "PFCOUNT everyone" } else { "GET sum" })?;
                let found = world.ask(node, read)?;
                if found != expected {
                    return Err(format!("{read} at n{node} is {found} instead of {expected}"));
                }
            }
        }
        Ok(())
    });
}
