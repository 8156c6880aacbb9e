//! Geohashes: coordinates encoded as integers, so that nearby places share their leading bits.
//!
//! # Contract
//! - Encoding and decoding match Redis bit for bit, so a sorted set can move to or from Redis with its scores.
//! - [`cover`] returns the same cells that Redis searches for a circle or a box, in the same order.

use std::f64::consts::PI;

/// A place on earth, in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// East is positive.
    pub longitude: f64,
    /// North is positive.
    pub latitude: f64,
}

/// The search area, in metres.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Shape {
    /// A circle around the center.
    Circle { radius: f64 },
    /// A box whose width runs from west to east, and whose height runs from north to south.
    Rectangle { width: f64, height: f64 },
}

/// The largest absolute longitude that can be encoded.
const LONGITUDE_MAX: f64 = 180.0;
/// The largest absolute latitude that can be encoded. The poles are excluded.
const LATITUDE_MAX: f64 = 85.051_128_78;
/// How many times each axis is halved for a score: 52 bits, which a double holds exactly.
const STEPS_MAX: u32 = 26;
/// 2^64.
const BITS_END: f64 = 18_446_744_073_709_551_616.0;
/// The earth's mean radius, in metres.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
/// Half the earth's circumference in the Mercator projection, in metres.
const MERCATOR_MAX: f64 = 20_037_726.37;

fn radians(degrees: f64) -> f64 {
    degrees * (PI / 180.0)
}

fn degrees(radians: f64) -> f64 {
    radians / (PI / 180.0)
}

/// A cell of the grid formed by halving both axes `steps` times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell {
    row: u32,
    column: u32,
    steps: u32,
}

/// The edges of a cell, in degrees.
#[derive(Clone, Copy, Debug)]
struct Edges {
    west: f64,
    east: f64,
    south: f64,
    north: f64,
}

impl Point {
    /// Whether the point can be encoded as a geohash.
    pub fn is_valid(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// The score of a member at this place.
    pub fn score(self) -> f64 {
        Cell::of(self, LATITUDE_MAX, STEPS_MAX).bits() as f64
    }

    /// Decodes a score to the center of its cell.
    pub fn of_score(score: f64) -> Point {
        // Scores outside the geohash range are converted as a C cast does on x86.
        let bits = match score {
            score if score < 0.0 => score as i64 as u64,
            score if score < BITS_END => score as u64,
            _ => 0,
        };
        let cell = Cell { row: even_bits(bits), column: even_bits(bits >> 1), steps: STEPS_MAX };
        let edges = cell.edges();
        Point {
            longitude: f64::midpoint(edges.west, edges.east).clamp(-LONGITUDE_MAX, LONGITUDE_MAX),
            latitude: f64::midpoint(edges.south, edges.north).clamp(-LATITUDE_MAX, LATITUDE_MAX),
        }
    }

    /// The standard eleven-character geohash. Its latitude range includes the poles, so its bits differ from the
    /// score's.
    pub fn geohash(self) -> String {
        let bits = Cell::of(self, 90.0, STEPS_MAX).bits();
        let letter =
            |place: u32| char::from(b"0123456789bcdefghjkmnpqrstuvwxyz"[(bits >> (47 - 5 * place) & 31) as usize]);
        // 52 bits fill only ten characters, so Redis pads the result with a zero.
        (0..10).map(letter).chain(['0']).collect()
    }

    /// The distance to another point, in metres.
    pub fn distance(self, other: Point) -> f64 {
        let across = ((radians(other.longitude) - radians(self.longitude)) / 2.0).sin();
        let (here, there) = (radians(self.latitude), radians(other.latitude));
        if across == 0.0 {
            return EARTH_RADIUS * (there - here).abs();
        }
        let along = ((there - here) / 2.0).sin();
        let haversine = along * along + here.cos() * there.cos() * across * across;
        2.0 * EARTH_RADIUS * haversine.sqrt().asin()
    }

    /// The distance to `other`, if it is inside `shape` centered on this point.
    pub fn distance_within(self, shape: Shape, other: Point) -> Option<f64> {
        match shape {
            Shape::Circle { radius } => Some(self.distance(other)).filter(|distance| *distance <= radius),
            Shape::Rectangle { width, height } => {
                let along = EARTH_RADIUS * (radians(self.latitude) - radians(other.latitude)).abs();
                let on_its_parallel = Point { latitude: other.latitude, ..self };
                let is_within = along <= height / 2.0 && other.distance(on_its_parallel) <= width / 2.0;
                is_within.then(|| self.distance(other))
            }
        }
    }
}

impl Cell {
    /// The cell that contains `point`, in a grid that extends to `latitude_max`.
    fn of(point: Point, latitude_max: f64, steps: u32) -> Cell {
        let cells = f64::from(1u32 << steps);
        let row = (point.latitude + latitude_max) / (latitude_max + latitude_max);
        let column = (point.longitude + LONGITUDE_MAX) / (LONGITUDE_MAX + LONGITUDE_MAX);
        Cell { row: (row * cells) as u32, column: (column * cells) as u32, steps }
    }

    /// Interleaves the bits of the row and the column.
    fn bits(self) -> u64 {
        spread(self.row) | spread(self.column) << 1
    }

    /// The half-open range of the scores in this cell.
    pub fn scores(self) -> (f64, f64) {
        let shift = 2 * (STEPS_MAX - self.steps);
        ((self.bits() << shift) as f64, ((self.bits() + 1) << shift) as f64)
    }

    fn edges(self) -> Edges {
        let cells = f64::from(1u32 << self.steps);
        let latitude = |row: f64| -LATITUDE_MAX + row / cells * (LATITUDE_MAX + LATITUDE_MAX);
        let longitude = |column: f64| -LONGITUDE_MAX + column / cells * (LONGITUDE_MAX + LONGITUDE_MAX);
        let (row, column) = (f64::from(self.row), f64::from(self.column));
        Edges {
            west: longitude(column),
            east: longitude(column + 1.0),
            south: latitude(row),
            north: latitude(row + 1.0),
        }
    }

    /// The cell at an offset of `north` rows and `east` columns. The grid wraps around.
    fn neighbour(self, north: i32, east: i32) -> Cell {
        let last = (1 << self.steps) - 1;
        let row = self.row.wrapping_add_signed(north) & last;
        Cell { row, column: self.column.wrapping_add_signed(east) & last, ..self }
    }
}

/// Moves the bits of a number to the even bit positions.
fn spread(number: u32) -> u64 {
    (0..32).fold(0, |bits, place| bits | u64::from(number >> place & 1) << (2 * place))
}

/// Extracts the bits at even positions.
fn even_bits(bits: u64) -> u32 {
    (0..32).fold(0, |number, place| number | ((bits >> (2 * place) & 1) as u32) << place)
}

/// How many times the grid can be halved while a cell and its neighbours still cover the circle.
fn steps_for(radius: f64, latitude: f64) -> u32 {
    if radius == 0.0 {
        return STEPS_MAX;
    }
    let mut steps = -1;
    let mut reach = radius;
    while reach < MERCATOR_MAX {
        reach *= 2.0;
        steps += 1;
    }
    // Towards the poles cells are narrower.
    steps -= i32::from(latitude.abs() > 66.0) + i32::from(latitude.abs() > 80.0);
    steps.clamp(1, STEPS_MAX as i32) as u32
}

/// The bounding box of a shape, in degrees.
fn bounds(center: Point, shape: Shape) -> Edges {
    let (across, along) = match shape {
        Shape::Circle { radius } => (radius, radius),
        Shape::Rectangle { width, height } => (width / 2.0, height / 2.0),
    };
    let rows = degrees(along / EARTH_RADIUS);
    // Use the edge nearer to the pole, where the same width spans more degrees.
    let parallel = if center.latitude < 0.0 { center.latitude - rows } else { center.latitude + rows };
    let columns = degrees(across / EARTH_RADIUS / radians(parallel).cos());
    Edges {
        west: center.longitude - columns,
        east: center.longitude + columns,
        south: center.latitude - rows,
        north: center.latitude + rows,
    }
}

/// The cells that cover a shape around `center`, starting with the central cell.
pub fn cover(center: Point, shape: Shape) -> Vec<Cell> {
    let bounds = bounds(center, shape);
    let radius = match shape {
        Shape::Circle { radius } => radius,
        Shape::Rectangle { width, height } => ((width / 2.0) * (width / 2.0) + (height / 2.0) * (height / 2.0)).sqrt(),
    };
    let mut steps = steps_for(radius, center.latitude);
    let middle = |steps| Cell::of(center, LATITUDE_MAX, steps);
    let is_short = {
        let neighbour = |north, east| middle(steps).neighbour(north, east).edges();
        neighbour(1, 0).north < bounds.north
            || neighbour(-1, 0).south > bounds.south
            || neighbour(0, 1).east < bounds.east
            || neighbour(0, -1).west > bounds.west
    };
    if steps > 1 && is_short {
        steps -= 1;
    }
    let (middle, edges) = (middle(steps), middle(steps).edges());
    let is_needed = |(north, east): &(i32, i32)| {
        steps < 2
            || !((*north < 0 && edges.south < bounds.south)
                || (*north > 0 && edges.north > bounds.north)
                || (*east < 0 && edges.west < bounds.west)
                || (*east > 0 && edges.east > bounds.east))
    };
    let around = [(0, 0), (1, 0), (-1, 0), (0, 1), (0, -1), (1, 1), (1, -1), (-1, 1), (-1, -1)];
    let mut cells: Vec<Cell> = Vec::with_capacity(around.len());
    for cell in around.iter().filter(|way| is_needed(way)).map(|(north, east)| middle.neighbour(*north, *east)) {
        // In a grid of only four cells, some neighbours are the same cell.
        if !cells.contains(&cell) {
            cells.push(cell);
        }
    }
    cells
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The expected values come from Redis 7.0.15.
    #[test]
    fn scores_and_hashes_match_redis() {
        let palermo = Point { longitude: 13.361389, latitude: 38.115556 };
        let catania = Point { longitude: 15.087269, latitude: 37.502669 };
        assert_eq!(palermo.score(), 3_479_099_956_230_698.0);
        assert_eq!(catania.score(), 3_479_447_370_796_909.0);
        let [palermo, catania] = [palermo, catania].map(|point| Point::of_score(point.score()));
        assert_eq!((palermo.geohash(), catania.geohash()), ("sqc8b49rny0".to_owned(), "sqdtr74hyu0".to_owned()));
        assert_eq!(format!("{:.4}", palermo.distance(catania)), "166274.1516");
    }

    proptest! {
        #[test]
        fn cells_cover_every_point_in_the_shape(
            longitude in -170.0..170.0f64,
            latitude in -60.0..60.0f64,
            east in -1.0..1.0f64,
            north in -1.0..1.0f64,
            radius in 1.0..100_000.0f64,
        ) {
            let center = Point { longitude, latitude };
            let other = Point { longitude: longitude + east, latitude: latitude + north };
            for shape in [Shape::Circle { radius }, Shape::Rectangle { width: radius, height: radius / 2.0 }] {
                if center.distance_within(shape, other).is_some() {
                    let is_in = |cell: &Cell| cell.scores().0 <= other.score() && other.score() < cell.scores().1;
                    prop_assert!(cover(center, shape).iter().any(is_in));
                }
            }
        }
    }
}
