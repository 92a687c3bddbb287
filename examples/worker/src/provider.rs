//! The client of a made-up payment provider. Replace it with the client of yours.

use std::time::Duration;

use reqwest::{Client, RequestBuilder, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Deserialize, Serialize)]
pub struct Invoice {
    pub id: String,
    pub customer: String,
    pub cents: u64,
    /// How often the card was declined for this invoice. A higher number allows a new charge, so a
    /// producer may raise it only after a worker has returned a decline.
    #[serde(default)]
    pub declines: u32,
}

/// `Once` stores this value as JSON, so later versions of the type have to read that JSON.
#[derive(Clone, Deserialize, Serialize)]
pub struct Charge {
    pub state: State,
    pub customer: String,
    pub cents: u64,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Paid,
    Declined,
    Pending,
}

pub struct Provider {
    client: Client,
    url: String,
}

impl Provider {
    pub fn new(url: String) -> Result<Self> {
        let client = Client::builder().no_proxy().timeout(Duration::from_secs(25)).build()?;
        Ok(Self { client, url })
    }

    /// Sends `reference` as the provider's idempotency key, and as the reference of the charge.
    pub async fn charge(&self, reference: &str, invoice: &Invoice) -> Result<Charge> {
        let request = self.client.post(format!("{}/charges/{reference}", self.url));
        send(request.header("idempotency-key", reference).json(invoice)).await
    }

    /// Searches the charges in all states. `None` leads to a new charge, so it needs the provider's
    /// explicit `null`. A 404 is an error, because a proxy or a wrong URL can cause one too.
    pub async fn find(&self, reference: &str) -> Result<Option<Charge>> {
        send(self.client.get(format!("{}/charges/{reference}", self.url))).await
    }

    /// Returns the invoices of the subscriptions that are due, with the same ids in each call.
    pub async fn renewals(&self, day: u64) -> Result<Vec<Invoice>> {
        send(self.client.get(format!("{}/renewals/{day}", self.url))).await
    }
}

async fn send<T: DeserializeOwned>(request: RequestBuilder) -> Result<T> {
    let response = request.send().await?;
    response.error_for_status()?.json().await
}
