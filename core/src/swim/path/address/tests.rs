mod candidates;
mod check;
mod watch;
