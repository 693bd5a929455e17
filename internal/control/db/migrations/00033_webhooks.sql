-- Event webhooks, their deliveries, and the idempotency keys of API requests.

-- +goose Up
CREATE TABLE webhooks (
    name         text PRIMARY KEY,
    receiver     text NOT NULL,   -- the scheme and host of the URL
    kinds        text NOT NULL,   -- separated by spaces
    sealed       bytea NOT NULL,  -- the URL and the signing key
    created_at   bigint NOT NULL,
    created_by   text NOT NULL,
    feed_seq     bigint NOT NULL, -- the last audit entry that was considered for delivery
    last_number  bigint NOT NULL, -- of its deliveries
    lease_until  bigint NOT NULL, -- until then, one replica is sending; 0 if none is
    retry_at     bigint NOT NULL, -- no attempt is made before this
    failures     bigint NOT NULL, -- consecutive failed attempts
    error        text NOT NULL,
    delivered_at bigint
);

-- The payload is built from the audit entry.
CREATE TABLE webhook_deliveries (
    webhook      text NOT NULL REFERENCES webhooks (name),
    number       bigint NOT NULL,
    message_id   text NOT NULL,
    seq          bigint NOT NULL,
    kind         text NOT NULL,
    subject      text NOT NULL,
    state        text NOT NULL CHECK (state IN ('pending', 'delivered', 'failed')),
    created_at   bigint NOT NULL,
    attempts     bigint NOT NULL,
    retry_at     bigint,          -- NULL unless pending
    attempted_at bigint,          -- this and the rest describe the latest attempt
    status       bigint NOT NULL,
    duration_ms  bigint NOT NULL,
    error        text NOT NULL,
    PRIMARY KEY (webhook, number)
);
CREATE INDEX webhook_deliveries_by_state ON webhook_deliveries (webhook, state, number);

-- A row is inserted by the transaction that makes the request's change.
CREATE TABLE idempotency_keys (
    key_hash    bytea PRIMARY KEY, -- keyed hash of the caller and the key
    caller      text NOT NULL,
    number      bigint NOT NULL,   -- orders the caller's keys
    fingerprint bytea NOT NULL,    -- keyed hash of the request
    execution   text NOT NULL,     -- identifies the request that made the change
    created_at  bigint NOT NULL,
    response    bytea              -- sealed; NULL until it is saved
);
CREATE INDEX idempotency_keys_by_caller ON idempotency_keys (caller, number);
CREATE INDEX idempotency_keys_by_age ON idempotency_keys (created_at);
