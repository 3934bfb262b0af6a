//! Estimates the work that the `regex` crate does on a pattern before it checks any size limit. A *step* is the time
//! that it takes to fold the case of one character, a few nanoseconds.
//!
//! Three kinds of work grow faster than the pattern. Case folding visits each character of a class. Adding an item to a
//! class sorts all its ranges. And the content of a group is moved once for each group around it.

use regex_syntax::ast::{self, Ast, ClassSet, ClassSetItem, ClassUnicode, Flag, Flags};
use regex_syntax::hir::{Class, HirKind};

/// The number of Unicode code points.
pub(super) const ALL_CHARACTERS: usize = char::MAX as usize + 1;

/// An upper estimate of the steps for a rewritten pattern. Zero for a syntax error, which ends the work early.
pub(super) fn estimate(pattern: &str) -> usize {
    let Ok(ast) = ast::parse::Parser::new().parse(pattern) else {
        return 0;
    };
    let counts = Counts {
        pattern,
        ..Counts::default()
    };
    ast::visit(&ast, counts).unwrap_or(usize::MAX)
}

#[derive(Default)]
struct Counts<'a> {
    pattern: &'a str,
    /// True from the first flag `i` on, even where its scope has ended.
    ignores_case: bool,
    /// The number of groups around the current node.
    depth: usize,
    /// The number of items in all classes.
    items: usize,
    /// The number of ranges outside ASCII in all classes. ASCII has too few ranges to matter.
    ranges: usize,
    steps: usize,
}

impl Counts<'_> {
    fn charge(&mut self, steps: usize) {
        self.steps = self.steps.saturating_add(steps);
    }

    fn note_flags(&mut self, flags: &Flags) {
        self.ignores_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
    }

    /// Charges for the characters that are folded in one class.
    fn fold(&mut self, characters: impl FnOnce(&Self) -> usize) {
        if self.ignores_case {
            self.charge(characters(self).min(ALL_CHARACTERS));
        }
    }

    /// An upper bound for the number of characters in a bracketed class, before its negation.
    fn set_width(&self, set: &ClassSet) -> usize {
        match set {
            ClassSet::Item(item) => self.item_width(item),
            ClassSet::BinaryOp(_) => ALL_CHARACTERS,
        }
    }

    /// The parser limits the depth of this recursion.
    fn item_width(&self, item: &ClassSetItem) -> usize {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) => 1,
            ClassSetItem::Range(range) => (range.start.c..=range.end.c).count(),
            ClassSetItem::Ascii(class) if !class.negated => ASCII_CHARACTERS,
            ClassSetItem::Unicode(class) => self.named_width(class),
            ClassSetItem::Bracketed(class) if !class.negated => self.set_width(&class.kind),
            ClassSetItem::Union(union) => {
                let widths = union.items.iter().map(|item| self.item_width(item));
                widths.fold(0, usize::saturating_add)
            }
            _ => ALL_CHARACTERS,
        }
    }

    /// An upper bound for the number of characters in a class such as `\pL`, before and after its negation.
    fn named_width(&self, class: &ClassUnicode) -> usize {
        if class.is_negated() {
            return ALL_CHARACTERS;
        }
        let text = self.pattern.get(class.span.start.offset..class.span.end.offset);
        match text
            .and_then(|text| regex_syntax::parse(text).ok())
            .map(|hir| hir.into_kind())
        {
            Some(HirKind::Class(Class::Unicode(class))) => class.iter().map(|range| range.len()).sum(),
            _ => 1,
        }
    }

    fn visit_named(&mut self, class: &ClassUnicode) {
        self.items += 1;
        self.ranges += RANGES_PER_NAMED_CLASS;
        self.fold(|counts| counts.named_width(class));
    }
}

impl ast::Visitor for Counts<'_> {
    type Output = usize;
    type Err = ();

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), ()> {
        self.charge(self.depth * STEPS_PER_MOVE);
        match ast {
            Ast::Flags(set) => self.note_flags(&set.flags),
            Ast::Group(group) => {
                self.depth += 1;
                if let Some(flags) = group.flags() {
                    self.note_flags(flags);
                }
            }
            Ast::ClassUnicode(class) => self.visit_named(class),
            Ast::ClassBracketed(class) => self.fold(|counts| counts.set_width(&class.kind)),
            _ => {}
        }
        Ok(())
    }

    fn visit_post(&mut self, ast: &Ast) -> Result<(), ()> {
        if matches!(ast, Ast::Group(_)) {
            self.depth -= 1;
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), ()> {
        self.items += 1;
        match item {
            ClassSetItem::Literal(literal) if !literal.c.is_ascii() => self.ranges += 1,
            ClassSetItem::Range(range) if !range.end.c.is_ascii() => self.ranges += 1,
            ClassSetItem::Unicode(class) => self.visit_named(class),
            ClassSetItem::Bracketed(class) => self.fold(|counts| counts.set_width(&class.kind)),
            _ => {}
        }
        Ok(())
    }

    fn finish(mut self) -> Result<usize, ()> {
        self.charge(self.items.saturating_mul(self.ranges));
        Ok(self.steps)
    }
}

const ASCII_CHARACTERS: usize = 128;

/// The largest named classes, such as `\pL`, have about 700 ranges.
const RANGES_PER_NAMED_CLASS: usize = 700;

/// The steps that it takes to move one node of the syntax tree out of a group.
const STEPS_PER_MOVE: usize = 16;
