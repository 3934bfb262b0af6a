mod gaps;
mod joins;
mod merges;
mod offers;
mod ranges;
