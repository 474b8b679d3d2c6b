//! Sets of completion indexes in the API's interval notation, such as `1,3-5,7`. The upstream counterpart is
//! `indexed_job_utils.go` in `pkg/controller/job`.

use std::fmt;

/// A set of indexes, stored as sorted, non-adjacent closed intervals. A finished Job with 100,000 completions
/// needs one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(Vec<(i32, i32)>);

impl Indexes {
    /// Parses interval notation, ignoring malformed parts and indexes not below `completions`.
    pub fn parse(text: &str, completions: i32) -> Indexes {
        let mut indexes = Indexes::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (Ok(first), Ok(last)) = (first.parse::<i32>(), last.parse::<i32>()) else { continue };
            indexes.insert(first, last.min(completions - 1));
        }
        indexes
    }

    /// Adds a closed interval.
    fn insert(&mut self, first: i32, last: i32) {
        if first > last || first < 0 {
            return;
        }
        let (mut first, mut last) = (first, last);
        let start = self.0.partition_point(|&(_, end)| end.saturating_add(1) < first);
        let mut end = start;
        while let Some(&(from, to)) = self.0.get(end).filter(|&&(from, _)| from <= last.saturating_add(1)) {
            (first, last) = (first.min(from), last.max(to));
            end += 1;
        }
        self.0.splice(start..end, [(first, last)]);
    }

    /// Adds an index.
    pub fn add(&mut self, index: i32) {
        self.insert(index, index);
    }

    /// Adds every index of `other`.
    pub fn add_all(&mut self, other: &Indexes) {
        other.0.iter().for_each(|&(first, last)| self.insert(first, last));
    }

    /// Returns the indexes below `end` that are not in the set, in order. Each interval is skipped in one step.
    pub fn absent_below(&self, end: i32) -> impl Iterator<Item = i32> {
        let starts = std::iter::once(0).chain(self.0.iter().map(|&(_, last)| last.saturating_add(1)));
        let ends = self.0.iter().map(move |&(first, _)| first.min(end)).chain([end]);
        starts.zip(ends).flat_map(|(start, end)| start..end)
    }

    /// Returns whether the set contains `index`.
    pub fn contains(&self, index: i32) -> bool {
        let at = self.0.partition_point(|&(_, last)| last < index);
        self.0.get(at).is_some_and(|&(first, _)| first <= index)
    }

    /// Returns the number of indexes.
    pub fn total(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// Returns the size of the intersection with `other`.
    pub fn total_common(&self, other: &Indexes) -> i32 {
        let common = |&(first, last): &(i32, i32)| -> i32 {
            let from = other.0.partition_point(|&(_, end)| end < first);
            let overlapping = other.0[from..].iter().take_while(|&&(start, _)| start <= last);
            overlapping.map(|&(start, end)| end.min(last) - start.max(first) + 1).sum()
        };
        self.0.iter().map(common).sum()
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (first, last)) in self.0.iter().enumerate() {
            if position > 0 {
                f.write_str(",")?;
            }
            // Match upstream: a range needs at least three consecutive indexes.
            match last - first {
                0 => write!(f, "{first}")?,
                1 => write!(f, "{first},{last}")?,
                _ => write!(f, "{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_written_as_ranges() {
        let check = |text: &str, added: &[i32], expected: &str, total| {
            let mut indexes = Indexes::parse(text, 10);
            added.iter().for_each(|&index| indexes.add(index));
            assert_eq!((indexes.to_string().as_str(), indexes.total()), (expected, total));
        };
        check("", &[], "", 0);
        check("1,3-5,7", &[], "1,3-5,7", 5);
        check("1,3-5,7", &[2], "1-5,7", 6);
        check("1,3-5,7", &[6, 0, 2], "0-7", 8);
        check("", &[4, 3], "3,4", 2);
        check("8-20", &[], "8,9", 2);
        check("x,2", &[2], "2", 1);
    }

    #[test]
    fn membership_and_overlap() {
        let indexes = Indexes::parse("1,3-5,7", 10);
        let found: Vec<i32> = (0..10).filter(|&index| indexes.contains(index)).collect();
        assert_eq!(found, [1, 3, 4, 5, 7]);
        assert_eq!(indexes.absent_below(10).collect::<Vec<_>>(), [0, 2, 6, 8, 9]);
        assert_eq!(indexes.total_common(&Indexes::parse("0-3,7-9", 10)), 3);
    }
}
