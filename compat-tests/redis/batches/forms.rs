//! Request templates (forms), and the random requests generated from them.
//!
//! In `SET $key $value EX $s`, each placeholder becomes one argument; `$keys` and `$pairs` become several. There are
//! only a few keys, values and databases, so that commands interact. Expiry times are far enough apart to be
//! distinguishable, and far enough in the future that nothing expires during a test.
//!
//! `NX|EX,$s|` is a choice among `NX`, `EX $s` and nothing.

use super::commands::rows;
use super::row::Row;
use crate::harness::random::Random;
use crate::harness::resp::request;

/// The general-purpose keys.
pub const KEYS: [&str; 4] = ["a", "b", "c", "d"];
/// Additional keys for one type each, so that most commands find a value of the right type.
pub const KEYS_OF_ONE_TYPE: [&str; 11] =
    ["hash1", "hash2", "set1", "set2", "scored1", "scored2", "list1", "list2", "stream", "json1", "bloom1"];
/// The slots of [`KEYS`].
const SLOTS: [&str; 4] = ["15495", "3300", "7365", "11298"];
/// The databases that the requests use.
pub const DATABASES: [&str; 3] = ["0", "1", "2"];

const VALUES: [&str; 10] = ["", "0", "7", "-3", "41", "2.5", "abc", "aXbXc", "ab", "xabcx"];
const FIELDS: [&str; 4] = ["f", "g", "h", "7"];
const NUMBERS: [&str; 6] = ["1", "2", "-1", "10", "-7", "0"];
const INDEXES: [&str; 6] = ["0", "1", "2", "-1", "-2", "9"];
const OFFSETS: [&str; 5] = ["0", "1", "3", "8", "17"];
const SECONDS: [&str; 3] = ["100", "300", "1000"];
const MILLISECONDS: [&str; 3] = ["200000", "500000", "2000000"];
const UNIX: [&str; 3] = ["4102444800", "4102445800", "1"];
const UNIX_MILLISECONDS: [&str; 3] = ["4102446800000", "4102447800000", "1"];
const PATTERNS: [&str; 4] = ["a", "[bc]", "?", "x*"];
/// The digests of `7` and `abc`.
const DIGESTS: [&str; 2] = ["06eed105b82285fa", "78af5f94892f3950"];
const DOCUMENTS: [&str; 2] = [r#"{"n":1,"s":"a","t":true,"list":[1,2],"o":{"n":2}}"#, r#"{"n":0.5,"list":[]}"#];
const PATHS: [&str; 8] = ["$", "$.*", "$..n", "$.list", ".list", ".n", ".s", "$.o.new"];
/// Arguments that are invalid in most positions. None is a short time to live, which could end during a test.
const MALFORMED: [&str; 6] = ["", "x", "-1", "0", "1.5", "1e"];
/// Redis 7.0.15's DUMP payloads for `a` and `127`.
const DUMPS: [&[u8]; 2] = [b"\x00\x01a\n\x00\xbf\xfe\xef\x9b\x8f6}\xb4", b"\x00\xc0\x7f\n\x00\r\xb5\xeb1RT\xc5\x14"];

/// Stands for the id of a request.
const ID: &[u8] = b"$id";

/// How many of every ten commands use keys.
const WITH_KEYS_OF_TEN: usize = 9;

/// A command that is sent.
#[derive(Clone)]
pub struct Request {
    /// The command's row in the table.
    pub row: &'static Row,
    /// The request's arguments.
    pub words: Vec<Vec<u8>>,
}

impl Request {
    /// Fills in one of a row's templates.
    pub fn new(row: &'static Row, form: &str, random: &mut Random) -> Request {
        Request { row, words: form.split(' ').flat_map(|word| expand(word, random)).collect() }
    }

    /// Removes, repeats, moves or replaces one argument, or changes its case.
    pub fn mangle(&mut self, random: &mut Random) {
        let at = 1 + random.below(self.words.len() - 1);
        match random.below(6) {
            0 => drop(self.words.remove(at)),
            1 => self.words.insert(at, self.words[at].clone()),
            2 => self.words[at..].rotate_left(1),
            3 => self.words[at].make_ascii_lowercase(),
            _ => self.words[at] = random.pick(&MALFORMED).as_bytes().to_vec(),
        }
    }

    /// Encodes the request. Each run uses its own request ID, because FLUSHALL does not forget IDs.
    pub fn bytes(&self, run: u64) -> Vec<u8> {
        let id = format!("run-{run}").into_bytes();
        let words: Vec<&Vec<u8>> = self.words.iter().map(|word| if word == ID { &id } else { word }).collect();
        request(&words)
    }

    /// The request as a user would type it.
    pub fn text(&self) -> String {
        let word = |word: &Vec<u8>| match word.escape_ascii().to_string() {
            text if text.is_empty() || text.contains([' ', '\\']) => format!("\"{text}\""),
            text => text,
        };
        self.words.iter().map(word).collect::<Vec<_>>().join(" ")
    }
}

/// A random request from one of the allowed rows.
pub fn any_request(random: &mut Random, allowed: impl Fn(&Row) -> bool) -> Request {
    let with_keys = random.below(10) < WITH_KEYS_OF_TEN;
    let rows: Vec<&'static Row> = rows().filter(|row| row.has_keys() == with_keys && allowed(row)).collect();
    let row = random.pick(&rows);
    let form = random.pick(row.forms);
    Request::new(row, form, random)
}

fn expand(word: &str, random: &mut Random) -> Vec<Vec<u8>> {
    let word = match word {
        "$expiry" => "EX,$s|PX,$ms|EXAT,$unix|PXAT,$unixms",
        "$condition" => "IFEQ,7|IFEQ,abc|IFNE,7|IFNE,$value|IFDEQ,$digest|IFDNE,$digest",
        "$named" => "FIELDS,1,$field|FIELDS,2,$field,$field|FIELDS,4,f,g,h,7",
        "$assigned" => "FIELDS,1,$field,$value|FIELDS,2,$field,$number,$field,$value",
        "$references" => "KEEPREF|DELREF|ACKED|",
        "$json" => "json1|json1|json1|$key",
        "$bloom" => "bloom1|bloom1|$key",
        other => other,
    };
    if word.contains('|') {
        let choices: Vec<&str> = word.split('|').collect();
        let choice = *random.pick(&choices);
        return choice.split_terminator(',').flat_map(|word| expand(word, random)).collect();
    }
    let mut of = |choices: &[&str]| random.pick(choices).as_bytes().to_vec();
    let one = match word {
        "$key" => of(&KEYS),
        "$value" => of(&VALUES),
        "$field" => of(&FIELDS),
        "$number" => of(&NUMBERS),
        "$index" => of(&INDEXES),
        "$offset" => of(&OFFSETS),
        "$bit" => of(&["0", "1"]),
        "$s" => of(&SECONDS),
        "$ms" => of(&MILLISECONDS),
        "$unix" => of(&UNIX),
        "$unixms" => of(&UNIX_MILLISECONDS),
        "$db" => of(&DATABASES),
        "$id" => ID.to_vec(),
        "$slot" => of(&SLOTS),
        "$pattern" => of(&PATTERNS),
        "$digest" => of(&DIGESTS),
        "$document" => of(&DOCUMENTS),
        "$path" => of(&PATHS),
        "$" => b"$".to_vec(),
        "$entry" => format!("9999999999999-{}", random.below(8)).into_bytes(),
        "$padding" => return (0..64).map(|at| format!("{at:_<200}").into_bytes()).collect(),
        "$dump" => random.pick(&DUMPS).to_vec(),
        "$hash" => of(&["hash1", "hash2"]),
        "$set" => of(&["set1", "set2"]),
        "$scored" => of(&["scored1", "scored2"]),
        "$list" => of(&["list1", "list2"]),
        "($number" => [b"(", random.pick(&NUMBERS).as_bytes()].concat(),
        "$values" => return (0..=random.below(3)).map(|_| random.pick(&VALUES).as_bytes().to_vec()).collect(),
        "$fields" | "$scores" => {
            let first = if word == "$scores" { &NUMBERS[..] } else { &VALUES[..] };
            let count = 1 + random.below(3);
            let pair = |_| [random.pick(first), random.pick(&VALUES)].map(|word| word.as_bytes().to_vec());
            return (0..count).flat_map(pair).collect();
        }
        "$keys" => return (0..=random.below(3)).map(|_| random.pick(&KEYS).as_bytes().to_vec()).collect(),
        "$pairs" => {
            let count = 1 + random.below(3);
            let pair = |_| [random.pick(&KEYS), random.pick(&VALUES)].map(|word| word.as_bytes().to_vec());
            return (0..count).flat_map(pair).collect();
        }
        plain => {
            assert!(!plain.starts_with('$'), "no placeholder is called {plain}");
            plain.as_bytes().to_vec()
        }
    };
    vec![one]
}
