-- The schema of version 27 as musterd wrote it to SQLite at commit 173f66b. That
-- version rewrote CHECK constraints and rebuilt the audit and evidence tables
-- after migrating. The rows of schema-00027.sql are loaded on top of it.
CREATE TABLE goose_db_version (
		id INTEGER PRIMARY KEY AUTOINCREMENT,
		version_id INTEGER NOT NULL,
		is_applied INTEGER NOT NULL,
		tstamp TIMESTAMP DEFAULT (datetime('now'))
	);
CREATE TABLE audit_head (
    id   bigint PRIMARY KEY CHECK (id = 1),
    seq  bigint NOT NULL,
    hash text NOT NULL
, waiting bigint NOT NULL DEFAULT 0);
CREATE TABLE operators (
    name          text PRIMARY KEY,
    role          text NOT NULL CHECK ((role = 'admin' OR role = 'viewer')),
    password_hash text NOT NULL,
    created_at    bigint NOT NULL,
    last_login    bigint
);
CREATE TABLE tokens (
    id          text PRIMARY KEY,
    operator    text NOT NULL REFERENCES operators (name),
    secret_hash bytea NOT NULL,
    created_at  bigint NOT NULL,
    expires_at  bigint NOT NULL
);
CREATE TABLE api_keys (
    id          text PRIMARY KEY,
    scope       text NOT NULL CHECK ((scope = 'full' OR scope = 'read_only' OR scope = 'audit_only' OR scope = 'agent' OR scope = 'booter' OR scope = 'ur_enroll')),
    secret_hash bytea NOT NULL,
    comment     text NOT NULL,
    server_uuid text NOT NULL,
    created_at  bigint NOT NULL,
    created_by  text NOT NULL,
    expires_at  bigint,
    last_used   bigint, old_hash bytea, old_until bigint, rotated_at bigint,
    CHECK ((scope = 'agent') = (server_uuid <> ''))
);
CREATE TABLE images (
    digest   text PRIMARY KEY,
    name     text NOT NULL,
    current  boolean NOT NULL,
    kind     text NOT NULL,
    manifest text NOT NULL,
    added_at bigint NOT NULL
);
CREATE TABLE boot_policy (
    id       bigint PRIMARY KEY CHECK (id = 1),
    document text NOT NULL,
    seq      bigint NOT NULL
);
CREATE TABLE boot_records (
    mac          text PRIMARY KEY,
    state        text NOT NULL CHECK ((state = 'discovered' OR state = 'enrolling' OR state = 'enrolled' OR state = 'decommissioned')),
    mode         text NOT NULL CHECK ((mode = 'normal' OR mode = 'rescue')),
    rescue_until bigint,
    server_uuid  text NOT NULL,
    network      text NOT NULL,
    address      text NOT NULL,
    networking   text,
    pi_name      text NOT NULL,
    pi_digest    text NOT NULL,
    kernel_args  text NOT NULL,
    probe_since  bigint,
    service_tag  text NOT NULL,
    seen_uuid    text NOT NULL,
    arch         bigint NOT NULL,
    provenance   text NOT NULL,
    first_seen   bigint,
    last_seen    bigint,
    note         text NOT NULL,
    seq          bigint NOT NULL, own_uuid text NOT NULL DEFAULT '', awaits_uuid bigint NOT NULL DEFAULT 0, origin text NOT NULL DEFAULT '', touched bigint NOT NULL DEFAULT 0,
    CHECK (state <> 'enrolled' OR (server_uuid <> '' AND pi_digest <> '')),
    CHECK ((mode = 'rescue') = (rescue_until IS NOT NULL))
);
CREATE TABLE registrations (
    server_uuid   text PRIMARY KEY,
    state         text NOT NULL CHECK ((state = 'pending' OR state = 'approved' OR state = 'disabled' OR state = 'awaiting_setup' OR state = 'setting_up')),
    rev           bigint NOT NULL,
    hostname      text NOT NULL,
    manufacturer  text NOT NULL,
    product       text NOT NULL,
    serial        text NOT NULL,
    macs          text NOT NULL,
    node_id       text NOT NULL,
    registered_at bigint NOT NULL,
    last_seen     bigint NOT NULL,
    approved_at   bigint,
    refreshed_at  bigint,

    claim_hash    bytea,
    claim_expires bigint,
    claim_used    bytea, -- the hash of the code by which it was approved last
    poll_hash     bytea,
    key_id        text NOT NULL,
    credential    text NOT NULL CHECK ((credential = '' OR credential = 'reserved' OR credential = 'undelivered' OR credential = 'live')),

    boot_mac      text NOT NULL,
    session       text NOT NULL,
    source        text NOT NULL,
    public_key    text NOT NULL,

    setup_epoch      bigint NOT NULL,
    setup_deadline   bigint,
    bundle           text NOT NULL CHECK ((bundle = '' OR bundle = 'ready' OR bundle = 'taken')),
    operation_id     text NOT NULL,
    last_setup_error text NOT NULL,
    setup_session    text NOT NULL,
    setup_key        text NOT NULL,
    proof_hash       text NOT NULL,
    pi_name          text NOT NULL,
    pi_digest        text NOT NULL,
    disk_layout      text,

    surveyed_at     bigint,
    survey_session  text NOT NULL,
    disks           text NOT NULL,

    console_port bigint NOT NULL,
    console_pin  text NOT NULL,
    conflicts    text NOT NULL,
    host_version text NOT NULL,
    seq          bigint NOT NULL, door text NOT NULL DEFAULT 'claim'
    CHECK ((door = 'netboot' OR door = 'claim' OR door = 'window' OR door = 'token')), was_disabled boolean NOT NULL DEFAULT false, session_booter text NOT NULL DEFAULT '', session_run text NOT NULL DEFAULT '', session_seq bigint NOT NULL DEFAULT 0, session_over text NOT NULL DEFAULT '',
    CHECK ((console_port = 0) = (console_pin = '')),
    CHECK ((credential = '') = (key_id = '')),
    CHECK ((bundle = '') = (state <> 'setting_up'))
);
CREATE TABLE sysinfos (
    server_uuid text PRIMARY KEY REFERENCES registrations (server_uuid),
    document    text NOT NULL
);
CREATE TABLE ticket_keys (
    server_uuid text NOT NULL REFERENCES registrations (server_uuid),
    purpose     text NOT NULL,
    sealed      bytea NOT NULL,
    PRIMARY KEY (server_uuid, purpose)
);
CREATE TABLE nodes (
    node_id     text PRIMARY KEY,
    server_uuid text NOT NULL,
    hostname    text NOT NULL,
    policy      text NOT NULL CHECK ((policy = 'in_service' OR policy = 'no_provision' OR policy = 'quiesce' OR policy = 'graceful_remove' OR policy = 'expunged')),
    state       text NOT NULL CHECK ((state = 'initializing' OR state = 'in_service' OR state = 'quiesced' OR state = 'decommissioned')),
    created_at  bigint NOT NULL,
    last_seen   bigint,
    seq         bigint NOT NULL
, labels text NOT NULL DEFAULT '{}', reservoir text NOT NULL DEFAULT '{}', note text NOT NULL DEFAULT '', by_hand boolean NOT NULL DEFAULT false, keep_boot_records boolean NOT NULL DEFAULT FALSE);
CREATE TABLE disks (
    disk_id    text PRIMARY KEY,
    node_id    text NOT NULL REFERENCES nodes (node_id),
    identity   text NOT NULL,
    document   text NOT NULL,
    policy     text NOT NULL CHECK ((policy = 'in_service' OR policy = 'graceful_remove' OR policy = 'expunged')),
    state      text NOT NULL CHECK ((state = 'in_service' OR state = 'decommissioned')),
    created_at bigint NOT NULL,
    seq        bigint NOT NULL
, labels text NOT NULL DEFAULT '{}', member boolean NOT NULL DEFAULT true, missing_since bigint, replaced_by text NOT NULL DEFAULT '', instead_of text NOT NULL DEFAULT '');
CREATE TABLE booters (
    name      text PRIMARY KEY,
    document  text NOT NULL,
    last_seen bigint NOT NULL
, followed bigint NOT NULL DEFAULT 0);
CREATE TABLE master_key (
    id   bigint PRIMARY KEY CHECK (id = 1),
    mark text NOT NULL
);
CREATE TABLE windows (
    kind      text PRIMARY KEY CHECK ((kind = 'auto-approve' OR kind = 'enrollment')),
    opened_by text NOT NULL,
    opened_at bigint NOT NULL,
    closes_at bigint NOT NULL,
    slots     bigint,
    taken     bigint NOT NULL,
    ended     text NOT NULL CHECK ((ended = '' OR ended = 'closed' OR ended = 'expired' OR ended = 'used_up')),
    ended_at  bigint,
    seq       bigint NOT NULL,
    CHECK ((ended = '') = (ended_at IS NULL)),
    CHECK (slots IS NULL OR taken <= slots)
);
CREATE TABLE enrolment_tokens (
    id          text PRIMARY KEY,
    secret_hash bytea NOT NULL,
    comment     text NOT NULL,
    as_node     text NOT NULL,
    created_at  bigint NOT NULL,
    created_by  text NOT NULL,
    expires_at  bigint NOT NULL,
    used_at     bigint,
    used_by     text NOT NULL,
    nonce_hash  bytea,
    key_id      text NOT NULL,
    revoked_at  bigint,
    revoked_by  text NOT NULL,
    CHECK ((used_at IS NULL) = (used_by = '')),
    CHECK ((revoked_at IS NULL) = (revoked_by = '')),
    CHECK (used_at IS NULL OR nonce_hash IS NOT NULL)
);
CREATE TABLE placements (
    placement_id text PRIMARY KEY,
    node_id      text NOT NULL REFERENCES nodes (node_id),
    disk_id      text NOT NULL,
    module       text NOT NULL,
    kind         text NOT NULL CHECK ((kind = 'base' OR kind = 'per_node' OR kind = 'per_disk' OR kind = 'service')),
    state        text NOT NULL CHECK ((state = 'reserved' OR state = 'placed' OR state = 'moving' OR state = 'removed' OR state = 'lost')),
    created_at   bigint NOT NULL,
    seq          bigint NOT NULL
, name text NOT NULL DEFAULT '', version bigint NOT NULL DEFAULT 0, transient_id text NOT NULL DEFAULT '', changed_at bigint NOT NULL DEFAULT 0);
CREATE TABLE moves (
    move_id      text PRIMARY KEY,
    placement_id text NOT NULL,
    from_node    text NOT NULL,
    to_node      text NOT NULL,
    outcome      text NOT NULL CHECK ((outcome = '' OR outcome = 'done' OR outcome = 'failed' OR outcome = 'cancelled')), -- empty: not finished
    started_at   bigint NOT NULL,
    ended_at     bigint, from_machine text NOT NULL DEFAULT '', to_machine text NOT NULL DEFAULT '',
    CHECK ((outcome = '') = (ended_at IS NULL))
);
CREATE TABLE foreign_workloads (
    server_uuid     text NOT NULL,
    kind            text NOT NULL,
    name            text NOT NULL,
    first_seen      bigint NOT NULL,
    acknowledged_at bigint,
    acknowledged_by text NOT NULL,
    PRIMARY KEY (server_uuid, kind, name)
);
CREATE TABLE tombstones (
    server_uuid text PRIMARY KEY,
    node_id     text NOT NULL,
    at          bigint NOT NULL,
    set_by      text NOT NULL,
    reason      text NOT NULL,
    seq         bigint NOT NULL
);
CREATE TABLE dead_keys (
    id          text PRIMARY KEY,
    secret_hash bytea NOT NULL,
    server_uuid text NOT NULL,
    died_at     bigint NOT NULL,
    expunged    boolean NOT NULL
);
CREATE TABLE root_passwords (
    server_uuid text PRIMARY KEY REFERENCES registrations (server_uuid),
    sealed      bytea NOT NULL,
    set_at      bigint NOT NULL,
    set_by      text NOT NULL,
    last_nonce  bytea,
    fetched_at  bigint
);
CREATE TABLE machines (
    machine_id  text PRIMARY KEY,
    state       text NOT NULL CHECK ((state = 'known' OR state = 'conflict')),
    server_uuid text NOT NULL, -- of its registration
    uuid        text NOT NULL,
    uuid_key    text NOT NULL, -- the same for both byte orders
    serial      text NOT NULL,
    macs        text NOT NULL,
    disks       text NOT NULL,
    key_id      text NOT NULL,
    product     text NOT NULL,
    oddity      text NOT NULL, -- the case, if anything is odd about it
    reason      text NOT NULL,
    incumbent   text NOT NULL, -- server_uuid of the machine that a newcomer is in conflict with
    boot_mac    text NOT NULL,
    source      text NOT NULL,
    first_seen  bigint NOT NULL,
    last_seen   bigint NOT NULL,
    seq         bigint NOT NULL, note text NOT NULL DEFAULT '',
    CHECK ((state = 'known') = (server_uuid <> '')),
    CHECK ((state = 'conflict') = (incumbent <> ''))
);
CREATE TABLE machines_apart (
    server_uuid text NOT NULL,
    uuid_key    text NOT NULL,
    PRIMARY KEY (server_uuid, uuid_key)
);
CREATE TABLE shared_identities (
    kind     text NOT NULL CHECK ((kind = 'uuid' OR kind = 'serial' OR kind = 'mac')),
    value    text NOT NULL,
    vendor   text NOT NULL,
    comment  text NOT NULL,
    added_by text NOT NULL,
    added_at bigint NOT NULL,
    PRIMARY KEY (kind, value)
);
CREATE TABLE boot_traces (
    booter   text NOT NULL,
    mac      text NOT NULL,
    at       bigint NOT NULL,
    document text NOT NULL,
    PRIMARY KEY (booter, mac)
);
CREATE TABLE install_logs (
    operation_id text PRIMARY KEY,
    server_uuid  text NOT NULL,
    setup_epoch  bigint NOT NULL,
    started_at   bigint NOT NULL,
    ended_at     bigint,
    outcome      text NOT NULL CHECK ((outcome = 'running' OR outcome = 'complete' OR outcome = 'failed')),
    reason       text NOT NULL,
    step         text NOT NULL,
    step_text    text NOT NULL,
    percent      bigint NOT NULL,
    lines        bigint NOT NULL, -- number of the last line
    stdout       text NOT NULL,
    stderr       text NOT NULL,
    CHECK ((ended_at IS NULL) = (outcome = 'running'))
);
CREATE TABLE install_lines (
    operation_id text NOT NULL REFERENCES install_logs (operation_id),
    n            bigint NOT NULL,
    at           bigint NOT NULL,
    step         text NOT NULL,
    percent      bigint NOT NULL,
    line         text NOT NULL,
    PRIMARY KEY (operation_id, n)
);
CREATE TABLE declarations (
    node_id     text NOT NULL REFERENCES nodes (node_id),
    generation  bigint NOT NULL,
    declared_at bigint NOT NULL,
    declared_by text NOT NULL,
    digest      bytea NOT NULL, -- of what it says, without its generation
    sealed      bytea NOT NULL,
    PRIMARY KEY (node_id, generation)
);
CREATE TABLE node_reports (
    node_id     text NOT NULL REFERENCES nodes (node_id),
    slot        text NOT NULL CHECK ((slot = 'newest' OR slot = 'notable')),
    generation  bigint NOT NULL,
    finished_at bigint NOT NULL, -- by the node's clock
    reported_at bigint NOT NULL, -- by ours
    digest      bytea NOT NULL, -- of what it says, without its times
    document    text NOT NULL,
    PRIMARY KEY (node_id, slot)
);
CREATE TABLE node_links (
    node_id    text PRIMARY KEY REFERENCES nodes (node_id),
    linked_at  bigint NOT NULL,
    told       bigint NOT NULL, -- for how many seconds it was said to be away
    holds      bigint NOT NULL,
    version    text NOT NULL,
    capability bigint NOT NULL,
    boot_id    text NOT NULL
);
CREATE TABLE providers (
    name     text PRIMARY KEY,
    kind     text NOT NULL CHECK (kind IN ('postgresql')),
    address  text NOT NULL,
    sealed   bytea NOT NULL, -- the URL with its credential
    added_at bigint NOT NULL,
    added_by text NOT NULL
);
CREATE TABLE grants (
    name       text PRIMARY KEY, -- of the role
    provider   text NOT NULL REFERENCES providers (name),
    node_id    text NOT NULL REFERENCES nodes (node_id),
    member_of  text NOT NULL,
    state      text NOT NULL CHECK ((state = 'wanted' OR state = 'live' OR state = 'revoking' OR state = 'revoked')),
    sealed     bytea NOT NULL, -- the password; empty once it is revoked
    made_at    bigint NOT NULL,
    made_by    text NOT NULL,
    changed_at bigint NOT NULL,
    tries      bigint NOT NULL,
    again_at   bigint NOT NULL,
    error      text NOT NULL
);
CREATE TABLE modules (
    name     text NOT NULL,
    version  bigint NOT NULL,
    document text NOT NULL,
    wanted   boolean NOT NULL,
    added_at bigint NOT NULL,
    added_by text NOT NULL, place text NOT NULL DEFAULT '',
    PRIMARY KEY (name, version)
);
CREATE TABLE blueprints (
    number       bigint PRIMARY KEY,
    blueprint_id text NOT NULL UNIQUE,
    parent_id    text NOT NULL, -- empty: it is the first
    made_at      bigint NOT NULL,
    made_by      text NOT NULL,
    why          text NOT NULL,
    changes      bigint NOT NULL, -- that its report tells of
    document     bytea NOT NULL,  -- JSON, compressed
    report       bytea NOT NULL
);
CREATE TABLE blueprint_target (
    id           bigint PRIMARY KEY CHECK (id = 1),
    number       bigint NOT NULL, -- 0: there is none yet
    blueprint_id text NOT NULL,
    planning     boolean NOT NULL,
    set_at       bigint, -- when planning was allowed or stopped last
    set_by       text NOT NULL,
    reason       text NOT NULL,
    seq          bigint NOT NULL,
    CHECK ((number = 0) = (blueprint_id = ''))
);
CREATE TABLE claims (
    claim_id      text PRIMARY KEY,
    node_id       text NOT NULL REFERENCES nodes (node_id),
    disk_id       text NOT NULL, -- empty: the whole node
    holder        text NOT NULL,
    reason        text NOT NULL,
    state         text NOT NULL CHECK ((state = 'held' OR state = 'draining' OR state = 'released')),
    since         bigint NOT NULL,
    why           text NOT NULL, -- it drains, or ended
    ended         text NOT NULL CHECK ((ended = '' OR ended = 'released' OR ended = 'expired' OR ended = 'broken' OR ended = 'gone')),
    made_at       bigint NOT NULL,
    made_by       text NOT NULL,
    lease_seconds bigint NOT NULL,
    expires_at    bigint NOT NULL,
    CHECK ((state = 'released') = (ended <> ''))
);
CREATE TABLE "node_mirrors" (
    node_id  text NOT NULL REFERENCES nodes (node_id),
    kind     text NOT NULL CHECK ((kind = 'owned' OR kind = 'profile' OR kind = 'health')),
    said_at  bigint NOT NULL,
    digest   bytea NOT NULL,
    document text NOT NULL,
    PRIMARY KEY (node_id, kind)
);
CREATE TABLE collections (
    server_uuid  text NOT NULL,
    number       bigint NOT NULL,
    node_id      text NOT NULL, -- empty: before it was adopted
    source       text NOT NULL CHECK ((source = 'sysinfo' OR source = 'survey' OR source = 'host')),
    collected_at bigint NOT NULL,
    digest       bytea NOT NULL,
    document     text NOT NULL,
    PRIMARY KEY (server_uuid, number)
);
CREATE TABLE disk_places (
    identity    text NOT NULL,
    server_uuid text NOT NULL,
    slot        text NOT NULL,
    since       bigint NOT NULL,
    until       bigint, -- it is there no longer
    PRIMARY KEY (identity, server_uuid)
);
CREATE TABLE firmware_minimums (
    vendor  text NOT NULL,
    part    text NOT NULL,
    version text NOT NULL,
    set_at  bigint NOT NULL,
    set_by  text NOT NULL,
    PRIMARY KEY (vendor, part)
);
CREATE TABLE node_orders (
    node_id  text NOT NULL REFERENCES nodes (node_id),
    verb     text NOT NULL CHECK ((verb = 'report_now' OR verb = 'retire' OR verb = 'rekey' OR verb = 'reboot' OR verb = 'reboot_drained')),
    asked_at bigint NOT NULL,
    asked_by text NOT NULL,
    told_at  bigint, -- when its host was told first
    -- The key that is to take another's place once it was used.
    key_id   text NOT NULL DEFAULT '',
    key_hash bytea,
    replaces text NOT NULL DEFAULT '',
    -- The boot in which its host was told: another one is what it was asked for.
    boot_id  text NOT NULL DEFAULT '',
    -- What was wanted of the node before it was drained, and is again.
    policy   text NOT NULL DEFAULT '',
    PRIMARY KEY (node_id, verb)
);
CREATE TABLE executions (
    node_id    text PRIMARY KEY REFERENCES nodes (node_id),
    generation bigint NOT NULL,
    tries      bigint NOT NULL,
    again_at   bigint NOT NULL,
    error      text NOT NULL
);
CREATE TABLE hook_calls (
    call_id      text PRIMARY KEY, -- what a receiver tells calls apart by
    placement_id text NOT NULL,
    node_id      text NOT NULL,
    module       text NOT NULL,
    url          text NOT NULL,
    body         text NOT NULL,
    made_at      bigint NOT NULL,
    tries        bigint NOT NULL,
    again_at     bigint, -- NULL: it is over
    error        text NOT NULL,
    done_at      bigint
);
CREATE TABLE expected_machines (
    expected_id text PRIMARY KEY,
    document    text NOT NULL, -- the row, as it was imported last
    hostname    text NOT NULL, -- that it reserves
    server_uuid text NOT NULL DEFAULT '', -- of the machine that came and is it
    met_at      bigint,
    imported_at bigint NOT NULL,
    imported_by text NOT NULL,
    seq         bigint NOT NULL,
    CHECK ((server_uuid <> '') = (met_at IS NOT NULL))
);
CREATE TABLE expected_evidence (
    kind        text NOT NULL CHECK ((kind = 'mac' OR kind = 'serial')),
    value       text NOT NULL,
    expected_id text NOT NULL,
    PRIMARY KEY (kind, value)
);
CREATE TABLE secrets (
    name    text PRIMARY KEY,
    version bigint NOT NULL,
    sealed  bytea NOT NULL,
    set_at  bigint NOT NULL,
    set_by  text NOT NULL
);
CREATE TABLE secret_uses (
    node_id text NOT NULL REFERENCES nodes (node_id),
    name    text NOT NULL, -- a blueprint that came back may name one that is not there
    PRIMARY KEY (node_id, name)
);
CREATE TABLE "evidence" (
    kind       text NOT NULL CHECK ((kind = 'uuid' OR kind = 'mac' OR kind = 'serial' OR kind = 'disk')),
    value      text NOT NULL,
    machine_id text NOT NULL,
    PRIMARY KEY (kind, value, machine_id)
) WITHOUT ROWID;
CREATE TABLE "audit" (
    seq INTEGER PRIMARY KEY,
    at        bigint NOT NULL,
    actor     text NOT NULL,
    action    text NOT NULL,
    subject   text NOT NULL,
    detail    text NOT NULL,
    prev_hash text NOT NULL,
    hash      text NOT NULL
);
CREATE INDEX tokens_by_expiry ON tokens (expires_at);
CREATE UNIQUE INDEX api_keys_of_machine ON api_keys (server_uuid) WHERE server_uuid <> '';
CREATE UNIQUE INDEX images_current ON images (name) WHERE current;
CREATE INDEX images_by_name ON images (name);
CREATE UNIQUE INDEX boot_records_address ON boot_records (address) WHERE address <> '';
CREATE INDEX boot_records_of_machine ON boot_records (server_uuid) WHERE server_uuid <> '';
CREATE INDEX boot_records_by_seq ON boot_records (seq);
CREATE INDEX boot_records_probes ON boot_records (probe_since) WHERE probe_since IS NOT NULL;
CREATE INDEX boot_records_rescue ON boot_records (rescue_until) WHERE rescue_until IS NOT NULL;
CREATE UNIQUE INDEX registrations_by_claim ON registrations (claim_hash) WHERE claim_hash IS NOT NULL;
CREATE UNIQUE INDEX registrations_by_poll ON registrations (poll_hash) WHERE poll_hash IS NOT NULL;
CREATE INDEX registrations_by_used_claim ON registrations (claim_used) WHERE claim_used IS NOT NULL;
CREATE INDEX registrations_by_state ON registrations (state, server_uuid);
CREATE INDEX registrations_claims_due ON registrations (claim_expires) WHERE claim_expires IS NOT NULL;
CREATE UNIQUE INDEX nodes_live ON nodes (server_uuid) WHERE state <> 'decommissioned';
CREATE UNIQUE INDEX disks_live ON disks (node_id, identity) WHERE state <> 'decommissioned';
CREATE INDEX moves_unfinished ON moves (from_node, to_node) WHERE outcome = '';
CREATE INDEX dead_keys_of_machine ON dead_keys (server_uuid);
CREATE UNIQUE INDEX machines_of_registration ON machines (server_uuid) WHERE server_uuid <> '';
CREATE UNIQUE INDEX machines_newcomers ON machines (uuid_key, boot_mac) WHERE state = 'conflict';
CREATE INDEX machines_waiting ON machines (last_seen) WHERE state = 'conflict';
CREATE INDEX boot_records_noise ON boot_records (last_seen) WHERE touched = 0 AND server_uuid = '';
CREATE INDEX registrations_last_seen ON registrations (last_seen) WHERE state IN ('pending', 'awaiting_setup');
CREATE INDEX boot_traces_of_card ON boot_traces (mac);
CREATE INDEX boot_traces_by_time ON boot_traces (at);
CREATE INDEX registrations_of_card ON registrations (boot_mac) WHERE boot_mac <> '';
CREATE INDEX install_logs_of_machine ON install_logs (server_uuid, started_at);
CREATE INDEX install_logs_running ON install_logs (operation_id) WHERE ended_at IS NULL;
CREATE UNIQUE INDEX registrations_node_live ON registrations (node_id)
    WHERE node_id <> '' AND state IN ('approved', 'setting_up');
CREATE INDEX nodes_of_machine ON nodes (server_uuid, created_at);
CREATE INDEX machines_by_card ON machines (boot_mac) WHERE state = 'conflict';
CREATE INDEX machines_by_incumbent ON machines (incumbent) WHERE state = 'conflict';
CREATE INDEX nodes_initializing ON nodes (state) WHERE state = 'initializing';
CREATE INDEX disks_of_node ON disks (node_id, created_at);
CREATE INDEX tokens_of_operator ON tokens (operator);
CREATE INDEX moves_unfinished_to ON moves (to_node) WHERE outcome = '';
CREATE INDEX placements_of_node ON placements (node_id) WHERE state <> 'removed';
CREATE INDEX registrations_by_booter ON registrations (session_booter) WHERE session <> '';
CREATE INDEX node_links_away ON node_links (linked_at);
CREATE INDEX grants_node ON grants (node_id, made_at);
CREATE INDEX grants_provider ON grants (provider);
CREATE INDEX grants_due ON grants (again_at) WHERE state IN ('wanted', 'revoking');
CREATE INDEX grants_may ON grants (node_id) WHERE state IN ('wanted', 'live');
CREATE UNIQUE INDEX grants_standing ON grants (node_id, provider) WHERE state <> 'revoked';
CREATE UNIQUE INDEX modules_wanted ON modules (name) WHERE wanted;
CREATE INDEX placements_by_node ON placements (node_id, placement_id);
CREATE INDEX placements_by_module ON placements (module, placement_id);
CREATE UNIQUE INDEX claims_live ON claims (node_id, disk_id, holder) WHERE state <> 'released';
CREATE INDEX claims_node ON claims (node_id, made_at);
CREATE INDEX claims_due ON claims (expires_at) WHERE state <> 'released';
CREATE INDEX claims_old ON claims (since) WHERE state = 'released';
CREATE INDEX node_mirrors_kind ON node_mirrors (kind, node_id);
CREATE INDEX disk_places_of_machine ON disk_places (server_uuid);
CREATE INDEX disks_by_identity ON disks (identity);
CREATE UNIQUE INDEX node_orders_key ON node_orders (key_id) WHERE key_id <> '';
CREATE INDEX hook_calls_due ON hook_calls (again_at) WHERE done_at IS NULL;
CREATE UNIQUE INDEX expected_machines_met ON expected_machines (server_uuid) WHERE server_uuid <> '';
CREATE INDEX expected_machines_hostname ON expected_machines (hostname) WHERE hostname <> '';
CREATE INDEX expected_evidence_of ON expected_evidence (expected_id);
CREATE INDEX machines_odd ON machines (oddity) WHERE oddity <> '';
CREATE INDEX registrations_undelivered ON registrations (state, server_uuid) WHERE credential = 'undelivered';
CREATE INDEX nodes_by_policy ON nodes (policy, state);
CREATE INDEX moves_from_node ON moves (from_node);
CREATE INDEX moves_to_node ON moves (to_node);
CREATE INDEX moves_from_machine ON moves (from_machine);
CREATE INDEX moves_to_machine ON moves (to_machine);
CREATE INDEX secret_uses_name ON secret_uses (name, node_id);
CREATE INDEX evidence_of_machine ON evidence (machine_id);
CREATE INDEX audit_by_subject ON audit (subject, seq);
INSERT INTO goose_db_version VALUES(1,0,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(2,1,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(3,2,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(4,3,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(5,4,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(6,5,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(7,6,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(8,7,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(9,8,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(10,9,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(11,10,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(12,11,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(13,12,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(14,13,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(15,14,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(16,15,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(17,16,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(18,17,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(19,18,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(20,19,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(21,20,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(22,21,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(23,22,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(24,23,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(25,24,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(26,25,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(27,26,1,'2026-12-25 19:44:18');
INSERT INTO goose_db_version VALUES(28,27,1,'2026-12-25 19:44:18');
