//! A Redis Stream with a consumer group. Like any queue, it delivers a message at least once.

use std::collections::BTreeMap;
use std::time::Duration;

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redis::{Cmd, FromRedisValue, RedisError, Value, cmd};

use crate::BoxError;
use crate::provider::Invoice;

const STREAM: &str = "invoices";
const DEAD_LETTERS: &str = "invoices:dead";
const GROUP: &str = "workers";
/// All workers share this name, because any of them may claim a message that is not acknowledged.
const CONSUMER: &str = "worker";
const REDELIVER_AFTER_MILLIS: u64 = 5000;

type Fields = BTreeMap<Vec<u8>, Vec<u8>>;
/// Redis 6.2 returns nil for a message that was deleted.
type Entries = Vec<Option<(String, Fields)>>;

pub struct Message {
    id: String,
    fields: Fields,
}

impl Message {
    pub fn invoice(&self) -> Option<Invoice> {
        let json = self.fields.get(b"invoice".as_slice())?;
        let invoice: Invoice = serde_json::from_slice(json).ok()?;
        (!invoice.id.is_empty()).then_some(invoice)
    }

    /// Returns the key that exists while the message is postponed.
    fn delay_key(&self) -> String {
        format!("{STREAM}:postponed:{}", self.id)
    }
}

pub struct Queue {
    pool: Pool<RedisConnectionManager>,
}

impl Queue {
    pub async fn connect(url: &str) -> Result<Self, BoxError> {
        let pool = Pool::builder().build(RedisConnectionManager::new(url)?).await?;
        let queue = Self { pool };
        queue.create_group().await?;
        Ok(queue)
    }

    async fn create_group(&self) -> Result<(), BoxError> {
        let mut create = cmd("XGROUP");
        create.arg(&["CREATE", STREAM, GROUP, "0", "MKSTREAM"]);
        match self.run(&create).await {
            // BUSYGROUP means that the group exists.
            Err(error) if has_code(&error, "BUSYGROUP") => Ok(()),
            created => created,
        }
    }

    pub async fn send(&self, invoice: &Invoice) -> Result<(), BoxError> {
        let json = serde_json::to_string(invoice)?;
        self.run(cmd("XADD").arg(&[STREAM, "*", "invoice", &json])).await
    }

    /// Returns at most one redelivered message and one new message, so that neither kind starves.
    /// `cursor` begins as `"0"`, and says where the search for unacknowledged messages continues.
    pub async fn fetch(&self, cursor: &mut String) -> Result<Vec<Message>, BoxError> {
        match self.read(cursor).await {
            // Deleting the stream also deletes its group, and a producer creates only the stream.
            Err(error) if has_code(&error, "NOGROUP") => {
                tracing::warn!("the consumer group of {STREAM} is gone: creating it again");
                self.create_group().await?;
                self.read(cursor).await
            }
            read => read,
        }
    }

    async fn read(&self, cursor: &mut String) -> Result<Vec<Message>, BoxError> {
        let mut claim = cmd("XAUTOCLAIM");
        claim.arg(&[STREAM, GROUP, CONSUMER]).arg(REDELIVER_AFTER_MILLIS);
        claim.arg(&*cursor).arg(&["COUNT", "1"]);
        let mut reply = self.run::<Vec<Value>>(&claim).await?.into_iter();
        *cursor = redis::from_redis_value(reply.next().unwrap_or_default())?;
        let redelivered: Entries = redis::from_redis_value(reply.next().unwrap_or_default())?;

        let mut read = cmd("XREADGROUP");
        read.arg(&["GROUP", GROUP, CONSUMER, "COUNT", "1", "STREAMS", STREAM, ">"]);
        let streams: Vec<Option<(String, Entries)>> = self.run(&read).await?;
        let new = streams.into_iter().flatten().flat_map(|(_stream, entries)| entries);

        let entries = redelivered.into_iter().chain(new).flatten();
        Ok(entries.map(|(id, fields)| Message { id, fields }).collect())
    }

    /// A stream has no delay for a single message, so a key that expires stands in for one.
    pub async fn postpone(&self, message: &Message, delay: Duration) -> Result<(), BoxError> {
        let millis = u64::try_from(delay.as_millis())?.max(1);
        self.run(cmd("SET").arg(message.delay_key()).arg(&["", "PX"]).arg(millis)).await
    }

    pub async fn is_postponed(&self, message: &Message) -> Result<bool, BoxError> {
        self.run(cmd("EXISTS").arg(message.delay_key())).await
    }

    /// Also deletes the message, because the stream has no other consumer group.
    pub async fn acknowledge(&self, message: &Message) -> Result<(), BoxError> {
        let mut both = redis::pipe();
        both.atomic().cmd("XACK").arg(&[STREAM, GROUP, &message.id]);
        both.cmd("XDEL").arg(&[STREAM, &message.id]);
        Ok(both.exec_async(&mut *self.pool.get().await?).await?)
    }

    /// Copies the message before it is acknowledged, so that a crash in between can't lose it.
    pub async fn dead_letter(&self, message: &Message, reason: &str) -> Result<(), BoxError> {
        tracing::error!(id = message.id, reason, "moving a message to {DEAD_LETTERS}");
        let mut copy = cmd("XADD");
        copy.arg(&[DEAD_LETTERS, "*", "reason", reason]).arg(&message.fields);
        self.run::<()>(&copy).await?;
        self.acknowledge(message).await
    }

    async fn run<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, BoxError> {
        let mut connection = self.pool.get().await?;
        Ok(command.query_async(&mut *connection).await?)
    }
}

fn has_code(error: &BoxError, code: &str) -> bool {
    error.downcast_ref::<RedisError>().is_some_and(|error| error.code() == Some(code))
}
