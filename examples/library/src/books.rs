//! The books of the library, and who has which copy.
//!
//! | request | response |
//! | --- | --- |
//! | `POST /books` `{"title", "author", "copies"}` | 201 and the book |
//! | `GET /books`, `GET /books/{id}` | `{"book_id", "title", "author", "copies", "available"}` |
//! | `GET /books?q=austen+emma` | the books that have all these words in their title or author |
//! | `PATCH /books/{id}` with some fields of `POST` | the corrected book, or 409 if more copies are taken |
//! | `DELETE /books/{id}` | 204, or 409 while a copy is taken |
//! | `PUT /books/{id}/loans/{loan}/reserved` | 204: reserves a copy for ten minutes |
//! | `PUT /books/{id}/loans/{loan}/lent` | 204: lends the reserved copy |
//! | `PUT /books/{id}/loans/{loan}/returned` | 204: takes it back |
//!
//! The last three are only for the service `loans`, which sends a password. Otherwise, anybody
//! could take copies without a loan.
//!
//! The copies of a book are numbered. A copy is taken as long as a document (a JSON value in the
//! store) exists under its number. The document of a reservation is attached to a lease, and is
//! deleted when the lease expires.
//!
//! Reserving a copy, correcting a book and removing it all depend on the book and on its taken
//! copies. Each is one transaction, which fails if the book has changed or a copy was taken since
//! they were read. So no more copies are ever taken than the book has.

use std::collections::HashMap;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::routing::{get, put};
use axum::{Json, Router};
use example_service::{Input, Problem, new_id};
use http::{HeaderMap, StatusCode};
use kv_client::proto::etcdserverpb::Compare;
use kv_client::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_client::{Client, Document, DocumentError, Documents, Error, Transaction, prefix_end};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::forms::{add_once, check_text};
use crate::prefixes::{BOOKS, COPIES};
use crate::rules::Stage;
use crate::search::Search;

/// How long a copy is reserved.
const RESERVATION_TTL_S: i64 = 10 * 60;
/// The most copies of a book.
const COPIES_MAX: u32 = 100;
/// The most books that a list contains.
const LIST_MAX: usize = 1000;
/// The number of documents that are read at a time.
const PAGE_SIZE: u32 = 1000;
/// For `Documents::list`: start with the first document.
const FROM_START: Option<&str> = None;

/// Title, author and copies of the sample books.
const SAMPLES: [(&str, &str, u32); 6] = [
    ("Emma", "Jane Austen", 2),
    ("Frankenstein", "Mary Shelley", 2),
    ("Middlemarch", "George Eliot", 1),
    ("Moby-Dick", "Herman Melville", 3),
    ("The Time Machine", "H. G. Wells", 1),
    ("Walden", "Henry David Thoreau", 1),
];

/// A book, stored under the ID.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Book {
    title: String,
    author: String,
    copies: u32,
}

/// The fields of a book to replace. The others stay, so two librarians can correct different fields
/// at the same time.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Correction {
    title: Option<String>,
    author: Option<String>,
    copies: Option<u32>,
}

/// The loan that holds a copy, stored under `BOOK/COPY`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CopyHolder {
    loan_id: String,
    /// False while the copy is only reserved.
    is_lent: bool,
}

impl Book {
    fn validate(&self) -> Result<(), Problem> {
        check_text("title", &self.title)?;
        check_text("author", &self.author)?;
        check_copies(self.copies)
    }

    /// Leaves the other fields unchecked, because an earlier release may have stored them.
    fn correct(&mut self, correction: &Correction) -> Result<(), Problem> {
        if let Some(title) = &correction.title {
            check_text("title", title)?;
            self.title.clone_from(title);
        }
        if let Some(author) = &correction.author {
            check_text("author", author)?;
            self.author.clone_from(author);
        }
        self.copies = correction.copies.unwrap_or(self.copies);
        check_copies(self.copies)
    }

    /// The number of a copy that is neither reserved nor lent.
    fn find_free_copy(&self, holders: &[Document<CopyHolder>]) -> Result<String, Problem> {
        let mut copies = (1..=self.copies).map(|copy| copy.to_string());
        let free = copies.find(|copy| holders.iter().all(|holder| holder.name != *copy));
        // After a correction, a taken copy can have a number above `copies`.
        let free = free.filter(|_| holders.len() < self.copies as usize);
        let message = "all copies are taken: try again when one has been returned";
        free.ok_or_else(|| Problem::new(StatusCode::CONFLICT, message))
    }
}

fn check_copies(copies: u32) -> Result<(), Problem> {
    if !(1..=COPIES_MAX).contains(&copies) {
        let message = format!("expected 1 to {COPIES_MAX}");
        return Err(Problem::invalid("copies", message));
    }
    Ok(())
}

/// The service for books.
#[derive(Clone, Debug)]
pub(crate) struct Books {
    store: Client,
    books: Documents<Book>,
    holders: Documents<CopyHolder>,
}

#[derive(Serialize)]
struct BookView {
    book_id: String,
    #[serde(flatten)]
    book: Book,
    available: usize,
}

impl BookView {
    fn new(book: Document<Book>, taken_copies: usize) -> BookView {
        BookView {
            available: (book.value.copies as usize).saturating_sub(taken_copies),
            book_id: book.name,
            book: book.value,
        }
    }
}

#[derive(Deserialize)]
struct SearchQuery {
    #[serde(default)]
    q: String,
}

impl Books {
    pub(crate) fn new(store: &Client) -> Books {
        Books {
            store: store.clone(),
            books: Documents::new(store, BOOKS),
            holders: Documents::new(store, COPIES),
        }
    }

    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/books", get(list_books).post(add_book))
            .route(
                "/books/{id}",
                get(get_book).patch(correct_book).delete(remove_book),
            )
            .with_state(self)
    }

    /// The routes for the service `loans`.
    pub(crate) fn internal_router(self) -> Router {
        Router::new()
            .route("/books/{id}/loans/{loan}/{stage}", put(set_copy_stage))
            .with_state(self)
    }

    /// Adds some books, if there are none.
    pub(crate) async fn add_samples(&self) -> anyhow::Result<()> {
        let limit = 1;
        if self.books.list(FROM_START, limit).await?.is_empty() {
            for (title, author, copies) in SAMPLES {
                let book = Book {
                    title: title.to_owned(),
                    author: author.to_owned(),
                    copies,
                };
                self.books.create(&new_id(), book).await?;
            }
        }
        Ok(())
    }

    /// Corrects a book, unless it would have fewer copies than are taken. It is safe to repeat.
    async fn correct(&self, book_id: &str, correction: &Correction) -> Result<BookView, Problem> {
        while let Some(mut book) = self.books.get(book_id).await? {
            book.value.correct(correction)?;
            let holders = self.list_holders(book_id).await?;
            let taken = holders.len();
            if taken > book.value.copies as usize {
                let message = format!("{taken} copies are lent or reserved: keep at least {taken}");
                return Err(Problem::conflict("copies", message));
            }

            let transaction = self.if_as_read(&book, &holders);
            match transaction
                .change(self.books.put_back(&book)?)
                .commit()
                .await
            {
                Ok(_) => return Ok(BookView::new(book, taken)),
                Err(Error::ConditionFailed { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Problem::not_found("such book"))
    }

    /// Removes a book of which no copy is taken. It is safe to repeat.
    async fn remove(&self, book_id: &str) -> Result<(), Problem> {
        while let Some(book) = self.books.get(book_id).await? {
            let holders = self.list_holders(book_id).await?;
            if !holders.is_empty() {
                let message = "a copy of this book is lent or reserved: it must be returned first";
                return Err(Problem::new(StatusCode::CONFLICT, message));
            }

            let transaction = self.if_as_read(&book, &holders);
            match transaction
                .change(self.books.remove(book_id))
                .commit()
                .await
            {
                Err(Error::ConditionFailed { .. }) => {}
                removed => return Ok(removed.map(drop)?),
            }
        }
        Ok(())
    }

    /// Begins a transaction that fails if the book has changed, or if a copy has been taken since
    /// `holders` were read.
    fn if_as_read(&self, book: &Document<Book>, holders: &[Document<CopyHolder>]) -> Transaction {
        let prefix = format!("{COPIES}{}/", book.name);
        let newest = holders.iter().map(|holder| holder.revision).max();
        // With `range_end`, a condition must hold for every key with the prefix.
        let no_newer_holder = Compare {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
            target: CompareTarget::Create.into(),
            result: CompareResult::Less.into(),
            target_union: Some(TargetUnion::CreateRevision(newest.unwrap_or(0) + 1)),
        };
        let transaction = self.store.transaction().when(self.books.unchanged(book));
        transaction.when(no_newer_holder)
    }

    /// Moves the copy of a loan to a stage. It is safe to repeat.
    pub(crate) async fn set_copy_stage(
        &self,
        book_id: &str,
        loan_id: &str,
        stage: Stage,
    ) -> Result<(), Problem> {
        match stage {
            Stage::Reserved => self.reserve(book_id, loan_id).await,
            Stage::Lent => self.lend(book_id, loan_id).await,
            Stage::Returned => self.release_copy(book_id, loan_id).await,
        }
    }

    /// Reserves a copy, unless the loan already has one.
    async fn reserve(&self, book_id: &str, loan_id: &str) -> Result<(), Problem> {
        loop {
            let book = self.get(book_id).await?;
            let holders = self.list_holders(book_id).await?;
            if holders.iter().any(|holder| holder.value.loan_id == loan_id) {
                return Ok(());
            }

            let copy = book.value.find_free_copy(&holders)?;
            let holder = CopyHolder {
                loan_id: loan_id.to_owned(),
                is_lent: false,
            };

            // With the ID 0, the store chooses the ID of the lease.
            let any_lease_id = 0;
            let lease = self
                .store
                .lease_grant(RESERVATION_TTL_S, any_lease_id)
                .await?;
            let leased_holders = self.holders_of(book_id).with_lease(lease.id);
            let take_copy = leased_holders.put(&copy, &holder)?;
            let transaction = self.if_as_read(&book, &holders);
            match transaction.change(take_copy).commit().await {
                Err(Error::ConditionFailed { .. }) => self.store.lease_revoke(lease.id).await?,
                reserved => return Ok(reserved.map(drop)?),
            };
        }
    }

    /// Lends the reserved copy. Its document is detached from the reservation's lease, so the copy
    /// stays taken until it is returned.
    async fn lend(&self, book_id: &str, loan_id: &str) -> Result<(), Problem> {
        while let Some(mut copy) = self.find_copy_for_loan(book_id, loan_id).await? {
            if copy.value.is_lent {
                return Ok(());
            }

            copy.value.is_lent = true;
            match self.holders_of(book_id).without_lease().update(copy).await {
                // Another request was faster, or the reservation has ended.
                Err(DocumentError::Changed(_)) => {}
                updated => return Ok(updated.map(drop)?),
            }
        }
        Err(Problem::not_found("such reservation"))
    }

    /// Frees the copy of a loan, if it has one.
    async fn release_copy(&self, book_id: &str, loan_id: &str) -> Result<(), Problem> {
        while let Some(copy) = self.find_copy_for_loan(book_id, loan_id).await? {
            match self.holders_of(book_id).delete(copy).await {
                // Another request has changed the document, or its lease has ended. Read it again.
                Err(DocumentError::Changed(_)) => {}
                deleted => return Ok(deleted?),
            }
        }
        Ok(())
    }

    async fn get(&self, book_id: &str) -> Result<Document<Book>, Problem> {
        self.books
            .get(book_id)
            .await?
            .ok_or_else(|| Problem::not_found("such book"))
    }

    /// The documents of the taken copies of one book, each named after the number of its copy.
    fn holders_of(&self, book_id: &str) -> Documents<CopyHolder> {
        self.holders.below(book_id)
    }

    async fn list_holders(&self, book_id: &str) -> Result<Vec<Document<CopyHolder>>, Problem> {
        Ok(self
            .holders_of(book_id)
            .list(FROM_START, COPIES_MAX)
            .await?)
    }

    async fn find_copy_for_loan(
        &self,
        book_id: &str,
        loan_id: &str,
    ) -> Result<Option<Document<CopyHolder>>, Problem> {
        let mut holders = self.list_holders(book_id).await?.into_iter();
        Ok(holders.find(|holder| holder.value.loan_id == loan_id))
    }

    async fn view(&self, book: Document<Book>) -> Result<BookView, Problem> {
        let taken_copies = self.list_holders(&book.name).await?.len();
        Ok(BookView::new(book, taken_copies))
    }

    /// The first books that a search finds, the oldest first.
    async fn search(&self, search: &Search) -> Result<Vec<BookView>, Problem> {
        let found = list_matching(
            &self.books,
            |book: &Book| search.matches(&[&book.title, &book.author]),
            LIST_MAX,
        )
        .await?;

        // Read the holders of all books at once. One request for each book would take seconds.
        let holders = list_matching(&self.holders, |_| true, usize::MAX).await?;
        let mut taken_by_book = HashMap::new();
        for (book, _copy) in holders
            .iter()
            .filter_map(|holder| holder.name.split_once('/'))
        {
            *taken_by_book.entry(book).or_default() += 1;
        }

        let views = found.into_iter().map(|book| {
            let taken_copies = taken_by_book.get(book.name.as_str()).copied().unwrap_or(0);
            BookView::new(book, taken_copies)
        });
        Ok(views.collect())
    }
}

/// Reads documents page by page, until it has `limit` of those that are wanted.
async fn list_matching<T: Serialize + DeserializeOwned>(
    documents: &Documents<T>,
    is_wanted: impl Fn(&T) -> bool,
    limit: usize,
) -> Result<Vec<Document<T>>, Problem> {
    let mut selected = Vec::new();
    let mut after = None;
    loop {
        let page = documents.list(after.as_deref(), PAGE_SIZE).await?;
        let is_last = page.len() < PAGE_SIZE as usize;
        after = page.last().map(|last| last.name.clone());

        let wanted = page
            .into_iter()
            .filter(|document| is_wanted(&document.value));
        selected.extend(wanted.take(limit - selected.len()));
        if is_last || selected.len() == limit {
            return Ok(selected);
        }
    }
}

async fn add_book(
    State(books): State<Books>,
    headers: HeaderMap,
    Input(book): Input<Book>,
) -> Result<(StatusCode, Json<BookView>), Problem> {
    book.validate()?;
    let added = add_once(&books.books, &headers, book).await?;
    // The copies are not read, because an error would now report an added book as a failure.
    let taken_copies = 0;
    Ok((
        StatusCode::CREATED,
        Json(BookView::new(added, taken_copies)),
    ))
}

async fn correct_book(
    State(books): State<Books>,
    Path(id): Path<String>,
    Input(correction): Input<Correction>,
) -> Result<Json<BookView>, Problem> {
    books.correct(&id, &correction).await.map(Json)
}

async fn remove_book(
    State(books): State<Books>,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    books.remove(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn list_books(
    State(books): State<Books>,
    filter: Result<Query<SearchQuery>, QueryRejection>,
) -> Result<Json<Vec<BookView>>, Problem> {
    let Query(SearchQuery { q }) =
        filter.map_err(|_| Problem::invalid("q", "expected one search"))?;
    books.search(&Search::new(&q)?).await.map(Json)
}

async fn get_book(
    State(books): State<Books>,
    Path(id): Path<String>,
) -> Result<Json<BookView>, Problem> {
    let book = books.get(&id).await?;
    books.view(book).await.map(Json)
}

async fn set_copy_stage(
    State(books): State<Books>,
    Path((id, loan_id, stage)): Path<(String, String, Stage)>,
) -> Result<StatusCode, Problem> {
    books.set_copy_stage(&id, &loan_id, stage).await?;
    Ok(StatusCode::NO_CONTENT)
}
