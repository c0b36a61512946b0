//! The books of the library, and who has which copy.
//!
//! | request | response |
//! | --- | --- |
//! | `POST /books` `{"title", "author", "copies"}` | 201 and the book |
//! | `GET /books`, `GET /books/{id}` | `{"book_id", "title", "author", "copies", "available"}` |
//! | `GET /books?q=austen+emma` | the books that have all these words in their title or author |
//! | `PUT /books/{id}/loans/{loan}/reserved` | 204: reserves a copy for ten minutes |
//! | `PUT /books/{id}/loans/{loan}/lent` | 204: lends the reserved copy |
//! | `PUT /books/{id}/loans/{loan}/returned` | 204: takes it back |
//!
//! The last three are only for the service `loans`, which sends a password. Otherwise, anybody
//! could take copies without a loan.
//!
//! The copies of a book are numbered. A copy is taken as long as a document (a JSON value in the
//! store) exists under its number. Creating a document fails if it already exists, so two users
//! never get the same copy. The document of a reservation is attached to a lease, and is deleted
//! when the lease expires.

use std::collections::HashMap;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::routing::{get, put};
use axum::{Json, Router};
use example_service::{Input, Problem, new_id};
use http::{HeaderMap, StatusCode, header::AUTHORIZATION};
use kv_client::{Client, Document, DocumentError, Documents};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::password::authorization_header;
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
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Book {
    title: String,
    author: String,
    copies: u32,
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
        for (field, text) in [("title", &self.title), ("author", &self.author)] {
            if text.trim().is_empty() || text.chars().count() > 200 {
                return Err(Problem::invalid(field, "expected 1 to 200 characters"));
            }
        }

        if !(1..=COPIES_MAX).contains(&self.copies) {
            return Err(Problem::invalid(
                "copies",
                format!("expected 1 to {COPIES_MAX}"),
            ));
        }
        Ok(())
    }

    /// The number of a copy that is neither reserved nor lent.
    fn find_free_copy(&self, holders: &[Document<CopyHolder>]) -> Result<String, Problem> {
        let mut copies = (1..=self.copies).map(|copy| copy.to_string());
        let free = copies.find(|copy| holders.iter().all(|holder| holder.name != *copy));
        let message = "all copies are taken: try again when one has been returned";
        free.ok_or_else(|| Problem::new(StatusCode::CONFLICT, message))
    }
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
            books: Documents::new(store, "library/books/"),
            holders: Documents::new(store, "library/copies/"),
        }
    }

    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/books", get(list_books).post(add_book))
            .route("/books/{id}", get(get_book))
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
        let book = self.get(book_id).await?.value;
        loop {
            let holders = self.list_holders(book_id).await?;
            if holders.iter().any(|holder| holder.value.loan_id == loan_id) {
                return Ok(());
            }

            let copy = book.find_free_copy(&holders)?;
            let holder = CopyHolder {
                loan_id: loan_id.to_owned(),
                is_lent: false,
            };

            // With the ID 0, the store chooses the ID of the lease.
            let any_lease_id = 0;
            let lease = self
                .store
                .lease_grant(RESERVATION_TTL_S, any_lease_id)
                .await?
                .id;
            match self
                .holders_of(book_id)
                .with_lease(lease)
                .create(&copy, holder)
                .await
            {
                // Another request has taken this copy, so try again with another one.
                Err(DocumentError::Exists(_)) => self.store.lease_revoke(lease).await?,
                created => return Ok(created.map(drop)?),
            };
        }
    }

    /// Lends the reserved copy. The update detaches the document from the reservation's lease, so
    /// the copy stays taken until it is returned.
    async fn lend(&self, book_id: &str, loan_id: &str) -> Result<(), Problem> {
        while let Some(mut copy) = self.find_copy_for_loan(book_id, loan_id).await? {
            if copy.value.is_lent {
                return Ok(());
            }

            copy.value.is_lent = true;
            match self.holders_of(book_id).update(copy).await {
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
    Input(book): Input<Book>,
) -> Result<(StatusCode, Json<BookView>), Problem> {
    book.validate()?;
    let added = books.books.create(&new_id(), book).await?;
    Ok((StatusCode::CREATED, Json(books.view(added).await?)))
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
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let expected = authorization_header(&books.store).await?;
    if headers
        .get(AUTHORIZATION)
        .is_none_or(|sent| *sent != expected)
    {
        let message = "only the service for loans may do this: use /loans";
        return Err(Problem::new(StatusCode::FORBIDDEN, message));
    }

    books.set_copy_stage(&id, &loan_id, stage).await?;
    Ok(StatusCode::NO_CONTENT)
}
