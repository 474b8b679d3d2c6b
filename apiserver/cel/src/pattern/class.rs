//! Character classes. Unicode's tables come from `regex-syntax`.

use std::sync::LazyLock;

use regex_syntax::hir::{self, ClassUnicode, ClassUnicodeRange, HirKind};

use crate::meter::{Meter, Outcome};

/// The work of storing and sorting one range, or of folding the case of one character.
const RANGE_WORK: usize = 64;
/// The work of creating a class of any size.
const CLASS_WORK: usize = 256;

/// The about 3,000 characters that have another case. Folding visits only these, however wide a class is.
static CASED: LazyLock<ClassUnicode> =
    LazyLock::new(|| unicode("Changes_When_Casemapped").expect("invariant: the property exists"));

/// A set of characters that is ready for searches.
#[derive(Debug)]
pub(super) struct Class {
    /// One bit for each ASCII member, which saves a binary search.
    ascii: u128,
    ranges: Box<[ClassUnicodeRange]>,
}

impl Class {
    pub(super) fn new(set: &ClassUnicode) -> Class {
        let mut ascii = 0;
        for range in set.iter().take_while(|range| range.start().is_ascii()) {
            let (start, end) = (u32::from(range.start()), u32::from(range.end()).min(127));
            ascii |= (u128::MAX << start) & (u128::MAX >> (127 - end));
        }
        Class { ascii, ranges: set.ranges().into() }
    }

    pub(super) fn contains(&self, character: char) -> bool {
        if character.is_ascii() {
            return (self.ascii >> character as u32) & 1 == 1;
        }
        let index = self.ranges.partition_point(|range| range.end() < character);
        self.ranges.get(index).is_some_and(|range| range.start() <= character)
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Class>() + size_of_val(&*self.ranges)
    }
}

/// Returns the union of `ranges`. As in Go, case is folded before the set is negated.
pub(super) fn set(
    ranges: Vec<ClassUnicodeRange>,
    ignores_case: bool,
    is_negated: bool,
    meter: &mut Meter,
) -> Outcome<ClassUnicode> {
    meter.work(CLASS_WORK + ranges.len() * RANGE_WORK)?;
    let mut set = ClassUnicode::new(ranges);
    if ignores_case {
        let mut cased = set.clone();
        cased.intersect(&CASED);
        meter.work(CLASS_WORK + cased.iter().map(ClassUnicodeRange::len).sum::<usize>() * RANGE_WORK)?;
        cased.case_fold_simple();
        set.union(&cased);
    }
    if is_negated {
        set.negate();
    }
    Ok(set)
}

/// Returns the characters between two code points. A pattern may name surrogates, but no string contains one.
pub(super) fn range(start: u32, end: u32) -> Option<ClassUnicodeRange> {
    let start = char::from_u32(start).unwrap_or('\u{e000}');
    let end = char::from_u32(end).unwrap_or('\u{d7ff}');
    (start <= end).then(|| ClassUnicodeRange::new(start, end))
}

/// Returns a POSIX class, such as `alpha`, or a Perl class, such as `w`. In Go, both are ASCII only.
pub(super) fn ascii(name: &str) -> Option<Vec<ClassUnicodeRange>> {
    // Each pair of characters is a range.
    let bounds: &[u8] = match name {
        "alnum" => b"09AZaz",
        "alpha" => b"AZaz",
        "ascii" => b"\0\x7f",
        "blank" => b"\t\t  ",
        "cntrl" => b"\0\x1f\x7f\x7f",
        "digit" | "d" => b"09",
        "graph" => b"!~",
        "lower" => b"az",
        "print" => b" ~",
        "punct" => b"!/:@[`{~",
        "s" => b"\t\n\x0c\r  ",
        "space" => b"\t\r  ",
        "upper" => b"AZ",
        "word" | "w" => b"09AZ__az",
        "xdigit" => b"09AFaf",
        _ => return None,
    };
    Some(bounds.chunks(2).map(|pair| ClassUnicodeRange::new(pair[0].into(), pair[1].into())).collect())
}

/// Returns a Unicode category or script, such as `Lu` or `Greek`.
pub(super) fn unicode(name: &str) -> Option<ClassUnicode> {
    if name == "Cs" {
        return Some(ClassUnicode::empty());
    }
    if !name.chars().all(|c| c.is_ascii_alphabetic() || matches!(c, '_' | '-' | ' ')) {
        return None;
    }
    match regex_syntax::parse(&format!(r"\p{{{name}}}")).ok()?.into_kind() {
        HirKind::Class(hir::Class::Unicode(set)) => Some(set),
        // The category has a single member.
        HirKind::Literal(literal) => {
            let member = str::from_utf8(&literal.0).ok()?.chars().next()?;
            Some(ClassUnicode::new([ClassUnicodeRange::new(member, member)]))
        }
        _ => None,
    }
}
