//! What a loan is, and the rules for the loans of one user.

use chrono::{DateTime, TimeDelta, Utc};
use example_service::Problem;
use http::StatusCode;
use serde::{Deserialize, Serialize};

/// The most books that a user can have at the same time.
const LOANS_MAX: usize = 5;

/// A loan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Loan {
    /// The copy of the book is held under this ID, so a late request for an old loan cannot affect
    /// a new one.
    pub(crate) loan_id: String,
    pub(crate) user_id: String,
    pub(crate) book_id: String,
    pub(crate) due_at: DateTime<Utc>,
    pub(crate) stage: Stage,
    /// Loans of release 0.1.5 and earlier lack this field.
    #[serde(default)]
    pub(crate) renewed: bool,
}

/// The progress of a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    /// A copy has been reserved, and must be marked as lent before the reservation expires.
    Reserved,
    /// The user has the copy.
    Lent,
    /// The user has brought the copy back, and it must still be made available again.
    Returned,
}

/// Adds a loan, and returns it. If the user already has this book, returns that loan instead.
pub(crate) fn add_loan(loans: &mut Vec<Loan>, new_loan: &Loan) -> Result<Loan, Problem> {
    let open_loans = || loans.iter().filter(|loan| loan.stage != Stage::Returned);
    if let Some(existing) = open_loans().find(|loan| loan.book_id == new_loan.book_id) {
        return Ok(existing.clone());
    }
    if open_loans().count() >= LOANS_MAX {
        let message =
            format!("a user can borrow {LOANS_MAX} books at the same time: return one first");
        return Err(Problem::new(StatusCode::CONFLICT, message));
    }

    loans.push(new_loan.clone());
    Ok(new_loan.clone())
}

/// Marks the loan of a book as returned.
pub(crate) fn mark_returned(loans: &mut [Loan], book_id: &str) -> Result<Loan, Problem> {
    let loan = find_lent(loans, book_id)?;
    loan.stage = Stage::Returned;
    Ok(loan.clone())
}

/// Extends the loan of a book by `period`, counted from now if it is overdue. A loan is renewed
/// only once, so a repeated request changes nothing.
pub(crate) fn renew(loans: &mut [Loan], book_id: &str, period: TimeDelta) -> Result<Loan, Problem> {
    let loan = find_lent(loans, book_id)?;
    if !loan.renewed {
        loan.due_at = loan.due_at.max(Utc::now()) + period;
        loan.renewed = true;
    }
    Ok(loan.clone())
}

fn find_lent<'a>(loans: &'a mut [Loan], book_id: &str) -> Result<&'a mut Loan, Problem> {
    let mut lent = loans.iter_mut().filter(|loan| loan.stage == Stage::Lent);
    let loan = lent.find(|loan| loan.book_id == book_id);
    loan.ok_or_else(|| Problem::not_found("such loan"))
}

/// Marks a loan as lent if it holds a copy of the book, and removes it if not. Does nothing if the
/// entry in `loans` has changed since `loan` was read.
pub(crate) fn confirm_or_remove(loans: &mut Vec<Loan>, loan: &Loan, has_copy: bool) {
    match loans.iter().position(|existing| existing == loan) {
        Some(index) if has_copy => loans[index].stage = Stage::Lent,
        Some(index) => drop(loans.remove(index)),
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HAS_COPY: bool = true;
    const HAS_NO_COPY: bool = false;

    fn loan(book: usize) -> Loan {
        Loan {
            loan_id: example_service::new_id(),
            user_id: "ada".to_owned(),
            book_id: book.to_string(),
            due_at: Utc::now(),
            stage: Stage::Reserved,
            renewed: false,
        }
    }

    #[test]
    fn a_user_has_at_most_five_books() {
        let mut loans = Vec::new();
        for book in 0..LOANS_MAX {
            add_loan(&mut loans, &loan(book)).unwrap();
        }

        let first = loans[0].clone();
        assert_eq!(add_loan(&mut loans, &loan(0)), Ok(first.clone()));
        assert!(add_loan(&mut loans, &loan(LOANS_MAX)).is_err());

        // A returned book no longer counts towards the limit.
        confirm_or_remove(&mut loans, &first, HAS_COPY);
        mark_returned(&mut loans, "0").unwrap();
        assert!(add_loan(&mut loans, &loan(LOANS_MAX)).is_ok());
    }

    #[test]
    fn an_overdue_loan_is_renewed_from_today() {
        let (now, period) = (Utc::now(), TimeDelta::days(14));
        let mut loans = [Loan {
            due_at: now - TimeDelta::days(30),
            stage: Stage::Lent,
            ..loan(0)
        }];
        assert!(renew(&mut loans, "0", period).unwrap().due_at >= now + period);
    }

    #[test]
    fn late_confirmation_does_not_undo_a_return() {
        let reserved = loan(0);
        let mut loans = vec![reserved.clone()];
        assert!(mark_returned(&mut loans, "0").is_err(), "not collected yet");

        confirm_or_remove(&mut loans, &reserved, HAS_COPY);
        let returned = mark_returned(&mut loans, "0").unwrap();
        confirm_or_remove(&mut loans, &reserved, HAS_COPY);
        assert_eq!(loans[0], returned);

        confirm_or_remove(&mut loans, &returned, HAS_NO_COPY);
        assert_eq!(loans, []);
    }
}
