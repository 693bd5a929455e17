-- The schema, for both SQLite and PostgreSQL. It uses only types that the two have in common.
--
-- Unless a comment says otherwise:
--   * Times are microseconds since 1970, by the control plane's clock.
--   * A column "document" is JSON.
--   * A column "sealed" is encrypted with the master key.
--   * A column "seq" is the audit entry of the row's last change.
--   * A table with CHECK (id = 1) has at most one row.

-- +goose Up

--
-- Audit log
--

-- The hash chain of changes and refusals. Its sequence is also the change feed.
CREATE TABLE audit (
    seq          bigint PRIMARY KEY,
    at           bigint NOT NULL,
    actor        text NOT NULL,
    action       text NOT NULL,
    subject      text NOT NULL,
    detail       text NOT NULL,           -- JSON
    prev_hash    text NOT NULL,
    hash         text NOT NULL,
    requested_by text NOT NULL DEFAULT '' -- a copy from the detail, for its index
);
CREATE INDEX audit_by_subject ON audit (subject, seq);
CREATE INDEX audit_by_actor ON audit (actor, seq);
CREATE INDEX audit_by_requester ON audit (requested_by, seq) WHERE requested_by <> '';

-- Which rows the latest commits wrote, so that a cache of the fleet reads only those again.
CREATE TABLE recent_writes (
    number   bigint PRIMARY KEY, -- the previous row's, plus the number of keys, and at least plus 1
    changed  boolean NOT NULL,   -- more than last-seen times and similar bookkeeping
    row_keys text NOT NULL       -- JSON
);
CREATE INDEX audit_of_people ON audit (seq) WHERE substr(actor, 1, 9) = 'operator:';
CREATE INDEX audit_former_names ON audit (seq) WHERE action IN ('rename', 'delete');

-- The end of the chain. Every change writes this row, so it also holds two counters.
CREATE TABLE audit_head (
    id       bigint PRIMARY KEY CHECK (id = 1),
    seq      bigint NOT NULL,
    hash     text NOT NULL,
    waiting  bigint NOT NULL DEFAULT 0, -- registrations that are pending or awaiting setup
    refusals bigint NOT NULL DEFAULT 0  -- trailing entries that record refused requests, and so changed nothing
);
INSERT INTO audit_head (id, seq, hash) VALUES (1, 0, '');

-- Runs of old entries that have moved to the blob store.
CREATE TABLE audit_archives (
    last_seq  bigint PRIMARY KEY,
    first_seq bigint NOT NULL UNIQUE,
    hash      text NOT NULL, -- of the last entry
    digest    text NOT NULL, -- of the blob
    seal      text NOT NULL  -- musterd's signed statement that it archived the log up to here
);

-- Copies of the few archived entries that muster itself still reads.
CREATE TABLE audit_excerpts (
    seq       bigint PRIMARY KEY,
    at        bigint NOT NULL,
    actor     text NOT NULL,
    action    text NOT NULL,
    subject   text NOT NULL,
    detail    text NOT NULL,
    prev_hash text NOT NULL,
    hash      text NOT NULL
);
CREATE INDEX audit_excerpts_by_subject ON audit_excerpts (subject, seq);

--
-- Keys of the installation
--

-- Fingerprints of the master keys, so that a wrong key is noticed before anything is written with it.
CREATE TABLE master_key (
    id                   bigint PRIMARY KEY CHECK (id = 1),
    fingerprint          text NOT NULL,
    next_fingerprint     text NOT NULL DEFAULT '', -- proposed, and not in use yet
    next_missing_at      text NOT NULL DEFAULT '', -- a replica that lacks the proposed key
    previous_fingerprint text NOT NULL DEFAULT '', -- some values are still encrypted with it
    replaced_keys        bytea                     -- sealed
);

-- Keys that all replicas share.
CREATE TABLE installation_keys (
    name   text PRIMARY KEY,
    sealed bytea NOT NULL
);

-- The versions of the certificate authority.
CREATE TABLE authorities (
    version     bigint PRIMARY KEY,
    certificate text NOT NULL,  -- PEM
    sealed_key  bytea NOT NULL, -- PKCS #8
    created_at  bigint NOT NULL,
    retired_at  bigint
);

--
-- Operators and API keys
--

-- An operator has either a password hash, or the issuer and subject of an OpenID Connect provider.
CREATE TABLE operators (
    name          text PRIMARY KEY,
    role          text NOT NULL CHECK (role IN ('admin', 'maintainer', 'viewer')),
    password_hash text NOT NULL,
    created_at    bigint NOT NULL,
    last_login    bigint,
    issuer        text NOT NULL DEFAULT '',
    subject       text NOT NULL DEFAULT '',
    selector      text NOT NULL DEFAULT '' -- api.NodeLimit
);
CREATE UNIQUE INDEX operators_by_subject ON operators (issuer, subject) WHERE issuer <> '';

-- The login sessions of operators.
CREATE TABLE tokens (
    id          text PRIMARY KEY,
    operator    text NOT NULL REFERENCES operators (name),
    secret_hash bytea NOT NULL,
    created_at  bigint NOT NULL,
    expires_at  bigint NOT NULL
);
CREATE INDEX tokens_by_expiry ON tokens (expires_at);
CREATE INDEX tokens_of_operator ON tokens (operator);

-- An unknown scope has no permissions.
CREATE TABLE api_keys (
    id          text PRIMARY KEY,
    scope       text NOT NULL,
    secret_hash bytea NOT NULL,
    comment     text NOT NULL,
    server_uuid text NOT NULL, -- the machine of an agent key
    created_at  bigint NOT NULL,
    created_by  text NOT NULL,
    expires_at  bigint,
    last_used   bigint,
    old_hash    bytea,         -- the secret from before a rotation, valid until old_until
    old_until   bigint,
    rotated_at  bigint,
    networks    text NOT NULL DEFAULT '[]', -- of the booter that joins with a key of scope join
    CHECK ((scope = 'agent') = (server_uuid <> ''))
);
CREATE UNIQUE INDEX api_keys_of_machine ON api_keys (server_uuid) WHERE server_uuid <> '';
CREATE INDEX api_keys_in_order ON api_keys (created_at, id);
CREATE INDEX api_keys_not_of_agents ON api_keys (created_at, id) WHERE scope <> 'agent';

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

--
-- Images and packages
--

-- Every stored version of an image. One version of each name is current.
CREATE TABLE images (
    digest   text PRIMARY KEY,
    name     text NOT NULL,
    current  boolean NOT NULL,
    kind     text NOT NULL,
    manifest text NOT NULL, -- JSON
    added_at bigint NOT NULL,
    insecure text NOT NULL DEFAULT '' -- its packages for which a node was offered a security update, separated by spaces
);
CREATE UNIQUE INDEX images_current ON images (name) WHERE current;
CREATE INDEX images_by_name ON images (name, digest);

-- The agent's own packages, which nodes download over their link.
CREATE TABLE packages (
    name     text PRIMARY KEY, -- of the file
    version  text NOT NULL,
    arch     text NOT NULL,
    format   text NOT NULL,
    digest   text NOT NULL,    -- of the blob
    size     bigint NOT NULL,
    added_at bigint NOT NULL,
    added_by text NOT NULL,
    UNIQUE (version, arch, format)
);

-- Leases that keep replicas from deleting a blob while it is in use.
CREATE TABLE blob_leases (
    digest     text PRIMARY KEY,
    deleting   boolean NOT NULL, -- a replica is deleting the blob; otherwise none may
    expires_at bigint NOT NULL
);
CREATE INDEX blob_leases_by_expiry ON blob_leases (expires_at);

--
-- Network boot
--

-- Empty until an operator sets the policy.
CREATE TABLE boot_policy (
    id       bigint PRIMARY KEY CHECK (id = 1),
    document text NOT NULL,
    seq      bigint NOT NULL
);

-- What the booter serves to each network interface.
CREATE TABLE boot_records (
    mac               text PRIMARY KEY,
    state             text NOT NULL CHECK (state IN ('discovered', 'enrolling', 'enrolled', 'decommissioned')),
    mode              text NOT NULL CHECK (mode IN ('normal', 'rescue')),
    rescue_until      bigint,
    server_uuid       text NOT NULL,
    network           text NOT NULL,
    address           text NOT NULL, -- reserved for this interface; the unique index prevents a second reservation
    networking        text,
    pi_name           text NOT NULL, -- with pi_digest, the assigned image
    pi_digest         text NOT NULL,
    kernel_args       text NOT NULL,
    probe_since       bigint,
    service_tag       text NOT NULL,
    seen_uuid         text NOT NULL,
    arch              bigint NOT NULL,
    provenance        text NOT NULL,
    first_seen        bigint,
    last_seen         bigint,
    note              text NOT NULL,
    note_cause        text NOT NULL DEFAULT '',
    seq               bigint NOT NULL,
    assigned_uuid     text NOT NULL DEFAULT '',
    awaits_uuid       bigint NOT NULL DEFAULT 0,
    origin            text NOT NULL DEFAULT '',
    operator_modified bigint NOT NULL DEFAULT 0,
    erase             bigint NOT NULL DEFAULT 0,
    conflict          text NOT NULL DEFAULT 'null', -- api.BootConflict as JSON
    CHECK (state <> 'enrolled' OR (server_uuid <> '' AND pi_digest <> '')),
    CHECK ((mode = 'rescue') = (rescue_until IS NOT NULL))
);
CREATE UNIQUE INDEX boot_records_address ON boot_records (address) WHERE address <> '';
CREATE INDEX boot_records_of_machine ON boot_records (server_uuid) WHERE server_uuid <> '';
CREATE INDEX boot_records_by_seq ON boot_records (seq);
CREATE INDEX boot_records_probes ON boot_records (probe_since) WHERE probe_since IS NOT NULL;
CREATE INDEX boot_records_rescue ON boot_records (rescue_until) WHERE rescue_until IS NOT NULL;
CREATE INDEX boot_records_unannounced ON boot_records (last_seen) WHERE operator_modified = 0 AND server_uuid = '';

-- The booters that have joined, and the latest status of each.
CREATE TABLE booters (
    name          text PRIMARY KEY,
    key_id        text NOT NULL,
    enroll_key_id text NOT NULL,
    networks      text NOT NULL,              -- a JSON list of names, which an admin chose
    networks_seq  bigint NOT NULL,            -- when they last changed
    document      text NOT NULL DEFAULT '',   -- empty until it has reported
    addresses     text NOT NULL DEFAULT '',   -- those in the document, separated by spaces
    last_seen     bigint NOT NULL DEFAULT 0,
    feed_seq      bigint NOT NULL DEFAULT 0   -- how far it has followed the change feed
);
CREATE UNIQUE INDEX booters_by_key ON booters (key_id);
CREATE UNIQUE INDEX booters_by_enroll_key ON booters (enroll_key_id);

-- The latest exchange between a booter and a network interface. Traces are observations, so they are not audited,
-- and they expire.
CREATE TABLE boot_traces (
    booter   text NOT NULL,
    mac      text NOT NULL,
    at       bigint NOT NULL,
    document text NOT NULL,
    PRIMARY KEY (booter, mac)
);
CREATE INDEX boot_traces_by_time ON boot_traces (at);
CREATE INDEX boot_traces_by_booter ON boot_traces (booter, at);
CREATE INDEX boot_traces_by_mac ON boot_traces (mac);

--
-- Registration and setup
--

-- A machine's registration, with the state of its approval code, agent key, boot bus session and setup.
CREATE TABLE registrations (
    server_uuid       text PRIMARY KEY,
    state             text NOT NULL
        CHECK (state IN ('pending', 'approved', 'disabled', 'awaiting_setup', 'setting_up')),
    rev               bigint NOT NULL,
    hostname          text NOT NULL,
    manufacturer      text NOT NULL,
    product           text NOT NULL,
    serial            text NOT NULL,
    macs              text NOT NULL,
    node_id           text NOT NULL,
    registered_at     bigint NOT NULL,
    last_seen         bigint NOT NULL,
    approved_at       bigint,
    refreshed_at      bigint,
    code_hash         bytea,
    code_expires      bigint,
    code_used         bytea,                        -- hash of the approval code with which it was last approved
    poll_hash         bytea,
    key_id            text NOT NULL,
    credential        text NOT NULL CHECK (credential IN ('', 'reserved', 'undelivered', 'live')),
    boot_mac          text NOT NULL,
    session           text NOT NULL,
    source            text NOT NULL,
    public_key        text NOT NULL,
    setup_attempt     bigint NOT NULL,
    setup_deadline    bigint,
    bundle            text NOT NULL CHECK (bundle IN ('', 'ready', 'taken')),
    operation_id      text NOT NULL,
    last_setup_error  text NOT NULL,
    setup_session     text NOT NULL,
    setup_key         text NOT NULL,
    proof_hash        text NOT NULL,
    pi_name           text NOT NULL,                -- with pi_digest, the assigned image
    pi_digest         text NOT NULL,
    disk_layout       text,
    surveyed_at       bigint,
    survey_session    text NOT NULL,
    disks             text NOT NULL,
    console_port      bigint NOT NULL,
    console_pin       text NOT NULL,
    conflicts         text NOT NULL,
    host_version      text NOT NULL,
    seq               bigint NOT NULL,
    enrollment_method text NOT NULL DEFAULT 'code'
        CHECK (enrollment_method IN ('netboot', 'code', 'window', 'token')),
    was_disabled      boolean NOT NULL DEFAULT false,
    session_booter    text NOT NULL DEFAULT '', -- with session_run and session_seq, where the boot bus session began
    session_run       text NOT NULL DEFAULT '',
    session_seq       bigint NOT NULL DEFAULT 0,
    disconnect_reason text NOT NULL DEFAULT '',
    survey_error      text NOT NULL DEFAULT '',
    warnings          text NOT NULL DEFAULT 'null', -- JSON
    reported_hostname text NOT NULL DEFAULT '',
    user_data         bytea,                        -- sealed cloud-init user data, until the booter fetches the bundle
    static_addresses  text NOT NULL DEFAULT '',     -- of an approved cloud image, each between spaces
    first_boot_wait   text NOT NULL DEFAULT '',     -- why the node of a cloud image gets no work yet
    CHECK ((console_port = 0) = (console_pin = '')),
    CHECK ((credential = '') = (key_id = '')),
    CHECK ((bundle = '') = (state <> 'setting_up'))
);
CREATE UNIQUE INDEX registrations_by_code ON registrations (code_hash) WHERE code_hash IS NOT NULL;
CREATE UNIQUE INDEX registrations_by_poll ON registrations (poll_hash) WHERE poll_hash IS NOT NULL;
CREATE UNIQUE INDEX registrations_node_live ON registrations (node_id)
    WHERE node_id <> '' AND state IN ('approved', 'setting_up');
CREATE INDEX registrations_by_used_code ON registrations (code_used) WHERE code_used IS NOT NULL;
CREATE INDEX registrations_by_state ON registrations (state, server_uuid);
CREATE INDEX registrations_codes_due ON registrations (code_expires) WHERE code_expires IS NOT NULL;
CREATE INDEX registrations_last_seen ON registrations (last_seen) WHERE state IN ('pending', 'awaiting_setup');
CREATE INDEX registrations_by_booter ON registrations (session_booter) WHERE session <> '';
CREATE INDEX registrations_undelivered ON registrations (state, server_uuid) WHERE credential = 'undelivered';
CREATE INDEX registrations_by_boot_mac ON registrations (boot_mac) WHERE boot_mac <> '';
CREATE INDEX registrations_static ON registrations (static_addresses) WHERE static_addresses <> '';
CREATE INDEX registrations_first_boot ON registrations (server_uuid) WHERE first_boot_wait <> '';
CREATE INDEX registrations_unadopted ON registrations (server_uuid) WHERE state NOT IN ('approved', 'disabled');

-- A machine's description of itself. It is large and seldom read, so it has its own row.
CREATE TABLE sysinfos (
    server_uuid    text PRIMARY KEY REFERENCES registrations (server_uuid),
    refresh_digest bytea,  -- of the refresh that brought it, if all of that was accepted
    refresh_seq    bigint, -- the registration's seq after that refresh
    -- The next four columns repeat the facts in the document that planning needs for every node.
    cpus           bigint NOT NULL DEFAULT 0,
    memory_mib     bigint NOT NULL DEFAULT 0,
    root_mib       bigint NOT NULL DEFAULT 0,
    illumos        boolean NOT NULL DEFAULT FALSE,
    document       text NOT NULL
);

-- The keys with which tickets for a machine are signed, one for each purpose.
CREATE TABLE ticket_keys (
    server_uuid text NOT NULL REFERENCES registrations (server_uuid),
    purpose     text NOT NULL,
    sealed      bytea NOT NULL,
    PRIMARY KEY (server_uuid, purpose)
);

-- The root password that a machine fetches when it boots.
CREATE TABLE root_passwords (
    server_uuid text PRIMARY KEY REFERENCES registrations (server_uuid),
    sealed      bytea NOT NULL, -- the crypt(3) hash
    set_at      bigint NOT NULL,
    set_by      text NOT NULL,
    last_nonce  bytea,
    fetched_at  bigint
);

-- The latest auto-approve window, and the latest enrollment window.
CREATE TABLE windows (
    kind      text PRIMARY KEY CHECK (kind IN ('auto-approve', 'enrollment')),
    opened_by text NOT NULL,
    opened_at bigint NOT NULL,
    closes_at bigint NOT NULL,
    slots     bigint, -- NULL if there is no limit
    used      bigint NOT NULL,
    ended     text NOT NULL CHECK (ended IN ('', 'closed', 'expired', 'used_up')),
    ended_at  bigint,
    seq       bigint NOT NULL,
    CHECK ((ended = '') = (ended_at IS NULL)),
    CHECK (slots IS NULL OR used <= slots)
);

-- Single-use tokens that enroll a machine with an installed operating system.
CREATE TABLE enrollment_tokens (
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
CREATE INDEX enrollment_tokens_in_order ON enrollment_tokens (created_at, id);

-- The log of each approved setup. It outlives the registration.
CREATE TABLE install_logs (
    operation_id  text PRIMARY KEY,
    server_uuid   text NOT NULL,
    setup_attempt bigint NOT NULL,
    started_at    bigint NOT NULL,
    ended_at      bigint,
    outcome       text NOT NULL CHECK (outcome IN ('running', 'complete', 'failed')),
    reason        text NOT NULL,
    step          text NOT NULL,
    step_text     text NOT NULL,
    percent       bigint NOT NULL,
    lines         bigint NOT NULL, -- number of the last line
    stdout        text NOT NULL,
    stderr        text NOT NULL,
    CHECK ((ended_at IS NULL) = (outcome = 'running'))
);
CREATE INDEX install_logs_of_machine ON install_logs (server_uuid, started_at);
CREATE INDEX install_logs_running ON install_logs (operation_id) WHERE ended_at IS NULL;

CREATE TABLE install_lines (
    operation_id text NOT NULL REFERENCES install_logs (operation_id),
    n            bigint NOT NULL,
    at           bigint NOT NULL,
    step         text NOT NULL,
    percent      bigint NOT NULL,
    line         text NOT NULL,
    PRIMARY KEY (operation_id, n)
);

-- The bytes stored for each machine that nobody has approved.
CREATE TABLE unapproved_storage (
    id     text PRIMARY KEY, -- a waiting machine's UUID, or a conflicting machine's ID
    source text NOT NULL,    -- the address or booter key that reported it
    bytes  bigint NOT NULL
);

-- Sums of unapproved_storage, so that a registration needs no scan.
CREATE TABLE unapproved_totals (
    source text PRIMARY KEY,
    bytes  bigint NOT NULL
);

--
-- Machine identity
--

-- Known machines, and newcomers that conflict with one: their hardware identifiers, and what operators recorded.
CREATE TABLE machines (
    machine_id  text PRIMARY KEY,
    state       text NOT NULL CHECK (state IN ('known', 'conflict')),
    server_uuid text NOT NULL, -- of its registration
    uuid        text NOT NULL,
    uuid_key    text NOT NULL, -- the same for both byte orders
    serial      text NOT NULL,
    macs        text NOT NULL,
    disks       text NOT NULL,
    key_id      text NOT NULL,
    product     text NOT NULL,
    anomaly     text NOT NULL, -- empty unless its identity is unusual
    reason      text NOT NULL,
    incumbent   text NOT NULL, -- server_uuid of the machine that a newcomer conflicts with
    boot_mac    text NOT NULL,
    source      text NOT NULL,
    first_seen  bigint NOT NULL,
    last_seen   bigint NOT NULL,
    seq         bigint NOT NULL,
    note        text NOT NULL DEFAULT '',
    hostname    text NOT NULL DEFAULT '',   -- with labels, what its former node has left for the next setup to offer
    labels      text NOT NULL DEFAULT '{}', -- JSON
    CHECK ((state = 'known') = (server_uuid <> '')),
    CHECK ((state = 'conflict') = (incumbent <> ''))
);
CREATE UNIQUE INDEX machines_of_registration ON machines (server_uuid) WHERE server_uuid <> '';
CREATE UNIQUE INDEX machines_conflicting ON machines (uuid_key, boot_mac) WHERE state = 'conflict';
CREATE INDEX machines_waiting ON machines (last_seen) WHERE state = 'conflict';
CREATE INDEX machines_by_incumbent ON machines (incumbent) WHERE state = 'conflict';
CREATE INDEX machines_by_boot_mac ON machines (boot_mac) WHERE state = 'conflict';
CREATE INDEX machines_by_anomaly ON machines (anomaly) WHERE anomaly <> '';
CREATE INDEX machines_conflicts_in_order ON machines (machine_id) WHERE state = 'conflict';

-- Finds machines by their identifiers.
CREATE TABLE evidence (
    kind       text NOT NULL CHECK (kind IN ('uuid', 'mac', 'serial', 'disk')),
    value      text NOT NULL,
    machine_id text NOT NULL,
    PRIMARY KEY (kind, value, machine_id)
);
CREATE INDEX evidence_of_machine ON evidence (machine_id);

-- Pairs that an operator has judged to be two machines.
CREATE TABLE distinct_machines (
    server_uuid text NOT NULL,
    uuid_key    text NOT NULL,
    PRIMARY KEY (server_uuid, uuid_key)
);

-- Values that many machines report, and that therefore identify none.
CREATE TABLE shared_identities (
    kind     text NOT NULL CHECK (kind IN ('uuid', 'serial', 'mac')),
    value    text NOT NULL,
    vendor   text NOT NULL,
    comment  text NOT NULL,
    added_by text NOT NULL,
    added_at bigint NOT NULL,
    PRIMARY KEY (kind, value)
);

-- Machines that were imported before they appeared.
CREATE TABLE expected_machines (
    expected_id text PRIMARY KEY,
    document    text NOT NULL,            -- the row as it was last imported
    hostname    text NOT NULL,            -- reserved for it
    server_uuid text NOT NULL DEFAULT '', -- of the machine that matched
    matched_at  bigint,
    imported_at bigint NOT NULL,
    imported_by text NOT NULL,
    seq         bigint NOT NULL,
    CHECK ((server_uuid <> '') = (matched_at IS NOT NULL))
);
CREATE UNIQUE INDEX expected_machines_matched ON expected_machines (server_uuid) WHERE server_uuid <> '';
CREATE INDEX expected_machines_hostname ON expected_machines (hostname) WHERE hostname <> '';
CREATE INDEX expected_machines_in_order ON expected_machines (imported_at, expected_id);

-- Finds expected machines by their identifiers, which are normalized as in evidence.
CREATE TABLE expected_evidence (
    kind        text NOT NULL CHECK (kind IN ('mac', 'serial')),
    value       text NOT NULL,
    expected_id text NOT NULL,
    PRIMARY KEY (kind, value)
);
CREATE INDEX expected_evidence_of ON expected_evidence (expected_id);

-- Keeps an expunged machine out. A row outlives the registration.
CREATE TABLE tombstones (
    server_uuid text PRIMARY KEY,
    node_id     text NOT NULL,
    at          bigint NOT NULL,
    set_by      text NOT NULL,
    reason      text NOT NULL,
    seq         bigint NOT NULL
);

-- Former agent keys, so that an expunged machine is told why it is refused, and is not taken for an attacker.
CREATE TABLE revoked_keys (
    id          text PRIMARY KEY,
    secret_hash bytea NOT NULL,
    server_uuid text NOT NULL,
    revoked_at  bigint NOT NULL,
    expunged    boolean NOT NULL,
    restart     boolean NOT NULL DEFAULT false, -- its agent is to restart the machine, which was reset
    node_id     text NOT NULL DEFAULT '' -- the node whose stop the key may confirm; only a machine's last key has one
);
CREATE INDEX revoked_keys_of_machine ON revoked_keys (server_uuid);

--
-- Nodes and disks
--

-- A machine is at most one live node.
CREATE TABLE nodes (
    node_id            text PRIMARY KEY,
    server_uuid        text NOT NULL,
    hostname           text NOT NULL,
    policy             text NOT NULL
        CHECK (policy IN ('in_service', 'no_provision', 'quiesce', 'graceful_remove', 'expunged')),
    state              text NOT NULL CHECK (state IN ('initializing', 'in_service', 'quiesced', 'decommissioned')),
    created_at         bigint NOT NULL,
    last_seen          bigint,
    seq                bigint NOT NULL,
    policy_seq         bigint NOT NULL DEFAULT 0,      -- the audit entry that set its policy
    joined_seq         bigint NOT NULL DEFAULT 0,      -- the audit entry with which its machine became this node
    takeovers          bigint NOT NULL DEFAULT 0,      -- how often other hardware became this node
    taken_over_at      bigint NOT NULL DEFAULT 0,      -- the time of the latest
    refreshed          boolean NOT NULL DEFAULT false, -- its agent has sent a refresh, so it may be ready for service
    labels             text NOT NULL DEFAULT '{}',     -- JSON
    reservoir          text NOT NULL DEFAULT '{}',     -- JSON
    lost_labels        text NOT NULL DEFAULT '',       -- keys whose change a restore lost, separated by spaces
    keep_boot_records  boolean NOT NULL DEFAULT false, -- chosen with a graceful removal, and needed at its end
    reboots            bigint NOT NULL DEFAULT 0,      -- completed drained reboots
    restarted_at       bigint NOT NULL DEFAULT 0,      -- when it last completed a forced reboot, or its power was cut
    force_reason       text NOT NULL DEFAULT '',       -- the reason for overriding the disruption budget
    ca_version         bigint NOT NULL DEFAULT 0, -- the CA that signed its last certificate, if the node also trusts it
    fence              text NOT NULL DEFAULT '', -- evidence that an expunged node has stopped; empty for other nodes
    fence_since        bigint NOT NULL DEFAULT 0,
    fenced_at          bigint,
    fenced_by          text NOT NULL DEFAULT '',
    fence_reason       text NOT NULL DEFAULT '',
    pool_degraded      boolean NOT NULL DEFAULT false, -- the pool was reported as degraded
    disconnected_since bigint                          -- the last contact before the outage that was reported
);
CREATE UNIQUE INDEX nodes_live ON nodes (server_uuid) WHERE state <> 'decommissioned';
CREATE INDEX nodes_of_machine ON nodes (server_uuid, created_at);
CREATE INDEX nodes_initializing ON nodes (state, refreshed) WHERE state = 'initializing';
CREATE INDEX nodes_by_policy ON nodes (policy, state);
CREATE INDEX nodes_in_order ON nodes (created_at, node_id);
CREATE INDEX nodes_by_state ON nodes (state, created_at, node_id);
CREATE INDEX nodes_by_change ON nodes (seq);
CREATE INDEX nodes_hostname ON nodes (lower(hostname));
CREATE INDEX nodes_taken_over ON nodes (taken_over_at) WHERE takeovers > 0;
CREATE INDEX nodes_disconnected ON nodes (disconnected_since) WHERE disconnected_since IS NOT NULL;
CREATE INDEX nodes_unfenced ON nodes (server_uuid) WHERE fence = 'pending';

-- The disks that nodes have adopted.
CREATE TABLE disks (
    disk_id       text PRIMARY KEY,
    node_id       text NOT NULL REFERENCES nodes (node_id),
    identity      text NOT NULL,                 -- api.Disk.Identity
    document      text NOT NULL,                 -- api.Disk
    policy        text NOT NULL CHECK (policy IN ('in_service', 'graceful_remove', 'expunged')),
    state         text NOT NULL CHECK (state IN ('in_service', 'decommissioned')),
    created_at    bigint NOT NULL,
    seq           bigint NOT NULL,
    labels        text NOT NULL DEFAULT '{}',
    member        boolean NOT NULL DEFAULT true, -- of the node's pool
    missing_since bigint,
    replaced_by   text NOT NULL DEFAULT '',      -- the disk that takes its place in the pool
    replaces      text NOT NULL DEFAULT '',      -- the inverse; it stays after a cancellation, which may come too late
    encrypted     boolean NOT NULL DEFAULT false
);
CREATE UNIQUE INDEX disks_live ON disks (node_id, identity) WHERE state <> 'decommissioned';
CREATE INDEX disks_by_identity ON disks (identity);
CREATE INDEX disks_of_node ON disks (node_id, created_at, disk_id);

-- One row for each disk that is attached to a node or in service on it.
CREATE TABLE disk_health (
    node_id    text NOT NULL REFERENCES nodes (node_id),
    identity   text NOT NULL,
    name       text NOT NULL DEFAULT '', -- api.Disk.Name
    slot       text NOT NULL, -- where the disk was last seen
    verdict    text NOT NULL CHECK (verdict IN ('healthy', 'warning', 'failing', 'unknown', 'pending')),
    reason     text NOT NULL,
    checked_at bigint,
    PRIMARY KEY (node_id, identity)
);
CREATE INDEX disk_health_verdict ON disk_health (verdict, checked_at);

-- The faults in each machine's hardware.
CREATE TABLE conditions (
    server_uuid     text NOT NULL,
    source          text NOT NULL,
    condition_key   text NOT NULL,
    severity        text NOT NULL CHECK (severity IN ('critical', 'warning')),
    one_time        boolean NOT NULL, -- if it is also acknowledged, it has ended
    message         text NOT NULL,
    remedy          text NOT NULL,
    occurrence      text NOT NULL,
    since           bigint NOT NULL,
    observed_at     bigint NOT NULL,
    acknowledged_at bigint,
    acknowledged_by text NOT NULL,
    reason          text NOT NULL,    -- of the acknowledgement
    phase           text NOT NULL CHECK (phase IN ('found', 'held', 'eased', 'gone')), -- if gone, it has ended
    phase_since     bigint NOT NULL,
    return_count    bigint NOT NULL,
    plain_message   text NOT NULL DEFAULT '', -- message without a note about flapping
    PRIMARY KEY (server_uuid, source, condition_key)
);
CREATE INDEX conditions_open ON conditions (severity, server_uuid) WHERE acknowledged_at IS NULL;

-- When each source of conditions last reported on a machine.
CREATE TABLE condition_checks (
    server_uuid text NOT NULL,
    source      text NOT NULL,
    checked_at  bigint NOT NULL,
    unchecked   text NOT NULL, -- what it could not check
    PRIMARY KEY (server_uuid, source)
);

-- The machines in which each disk has been seen.
CREATE TABLE disk_locations (
    identity    text NOT NULL,
    server_uuid text NOT NULL,
    slot        text NOT NULL,
    since       bigint NOT NULL,
    until       bigint, -- NULL while it is there
    PRIMARY KEY (identity, server_uuid)
);
CREATE INDEX disk_locations_of_machine ON disk_locations (server_uuid);

-- The history of each machine's hardware inventory.
CREATE TABLE collections (
    server_uuid  text NOT NULL,
    number       bigint NOT NULL,
    node_id      text NOT NULL, -- empty before the machine became a node
    source       text NOT NULL CHECK (source IN ('sysinfo', 'survey', 'host')),
    collected_at bigint NOT NULL,
    digest       bytea NOT NULL,
    document     text NOT NULL,
    PRIMARY KEY (server_uuid, number)
);

-- The BIOS settings or firmware versions that machines with the same names of them share.
CREATE TABLE setting_sets (
    set_id   text PRIMARY KEY, -- digest of the names
    document text NOT NULL
);

CREATE TABLE machine_settings (
    server_uuid text NOT NULL,
    kind        text NOT NULL CHECK (kind IN ('agent_settings', 'bmc_settings', 'bmc_firmware')),
    set_id      text NOT NULL REFERENCES setting_sets (set_id),
    digest      text NOT NULL, -- of all its names and values
    own         text NOT NULL, -- JSON: the values that differ from those of the set
    PRIMARY KEY (server_uuid, kind)
);
CREATE INDEX machine_settings_by_set ON machine_settings (set_id);

-- The deliberate differences of a machine from others of its model.
CREATE TABLE accepted_differences (
    server_uuid text NOT NULL,
    property    text NOT NULL,
    value       text NOT NULL,
    accepted_at bigint NOT NULL,
    accepted_by text NOT NULL,
    PRIMARY KEY (server_uuid, property)
);

-- The parts that have disappeared from a node, until they return or an admin accepts that.
CREATE TABLE missing_parts (
    server_uuid text PRIMARY KEY,
    node_id     text NOT NULL,
    document    text NOT NULL
);

CREATE TABLE firmware_minimums (
    vendor  text NOT NULL,
    part    text NOT NULL,
    version text NOT NULL,
    set_at  bigint NOT NULL,
    set_by  text NOT NULL,
    PRIMARY KEY (vendor, part)
);

-- Virtual machines and containers on a machine that muster does not manage.
CREATE TABLE foreign_workloads (
    server_uuid     text NOT NULL,
    kind            text NOT NULL,
    name            text NOT NULL,
    first_seen      bigint NOT NULL,
    acknowledged_at bigint,
    acknowledged_by text NOT NULL,
    PRIMARY KEY (server_uuid, kind, name)
);

-- Another scheduler's statement that it still needs a node or a disk.
CREATE TABLE claims (
    claim_id      text PRIMARY KEY,
    node_id       text NOT NULL REFERENCES nodes (node_id),
    disk_id       text NOT NULL, -- empty for the whole node
    holder        text NOT NULL,
    reason        text NOT NULL,
    state         text NOT NULL CHECK (state IN ('active', 'draining', 'released')),
    since         bigint NOT NULL,
    state_reason  text NOT NULL, -- why it is draining, or has ended
    ended         text NOT NULL CHECK (ended IN ('', 'released', 'expired', 'broken', 'gone')),
    created_at    bigint NOT NULL,
    created_by    text NOT NULL,
    lease_seconds bigint NOT NULL,
    expires_at    bigint NOT NULL,
    CHECK ((state = 'released') = (ended <> ''))
);
CREATE UNIQUE INDEX claims_live ON claims (node_id, disk_id, holder) WHERE state <> 'released';
CREATE INDEX claims_node ON claims (node_id, created_at);
CREATE INDEX claims_due ON claims (expires_at) WHERE state <> 'released';
CREATE INDEX claims_old ON claims (since) WHERE state = 'released';
CREATE INDEX claims_in_order ON claims (created_at, claim_id);
CREATE INDEX claims_live_in_order ON claims (created_at, claim_id) WHERE state <> 'released';

--
-- Power
--

-- Confirmed BMCs, with their last observation and latest operation.
CREATE TABLE bmcs (
    bmc_id       text PRIMARY KEY, -- new for each confirmation
    server_uuid  text NOT NULL,    -- empty until an expected machine appears
    expected_id  text NOT NULL,    -- set if it was confirmed for an expected machine
    document     text NOT NULL,
    sealed       bytea NOT NULL,   -- the password, with the address and certificate that it is for
    state        text NOT NULL,
    observed_at  bigint NOT NULL,
    error        text NOT NULL,
    failures     bigint NOT NULL,  -- in a row
    operation    text NOT NULL,    -- JSON
    pending      boolean NOT NULL, -- whether the operation is
    due_at       bigint NOT NULL,  -- of the pending operation, or else of the next poll
    leased_until bigint NOT NULL,  -- while a replica calls the BMC
    polling      boolean NOT NULL DEFAULT FALSE, -- that lease is a poll's, which an operation ends
    check_due_at     bigint NOT NULL DEFAULT 0, -- of the next check of the machine's health
    inventory_due_at bigint NOT NULL DEFAULT 0, -- of its BIOS settings and firmware versions
    log_cursor       text NOT NULL DEFAULT '',  -- the last entry that was read of an IPMI event log
    CHECK (server_uuid <> '' OR expected_id <> '')
);
CREATE UNIQUE INDEX bmcs_of_machine ON bmcs (server_uuid) WHERE server_uuid <> '';
CREATE UNIQUE INDEX bmcs_of_expected ON bmcs (expected_id) WHERE expected_id <> '';
CREATE INDEX bmcs_due ON bmcs (pending, due_at);
CREATE INDEX bmcs_checks_due ON bmcs (check_due_at) WHERE server_uuid <> '';

-- The refused logins of a user at a BMC, which need not be confirmed. The machines of one enclosure may share a row.
CREATE TABLE bmc_refusals (
    account    text PRIMARY KEY,
    refusals   bigint NOT NULL, -- in a row
    proven     bigint NOT NULL, -- how many of them refused a password that had worked before
    outdated   boolean NOT NULL DEFAULT FALSE, -- that password has used up all attempts of an earlier window
    refused_at bigint NOT NULL
);

-- A machine without a row has the default of its enrollment method.
CREATE TABLE machine_ownership (
    server_uuid text PRIMARY KEY,
    ownership   text NOT NULL
);

-- A row reserves a serial console, and passes input to the replica that is connected to its BMC, or to the
-- agent that runs its guest.
CREATE TABLE serial_sessions (
    session_id text PRIMARY KEY,
    target_id  text NOT NULL UNIQUE, -- of the BMC or the placement
    opened_by  text NOT NULL,
    token_id   text NOT NULL,
    expires_at bigint NOT NULL, -- renewed while the session is open
    received   bigint NOT NULL, -- bytes of input so far
    input      bytea            -- sealed; NULL once it was taken
);

--
-- Erasure
--

-- Erasures of disks. A row outlives its node, because certificates are made from it.
CREATE TABLE erasures (
    erasure_id text PRIMARY KEY,
    node_id    text NOT NULL,
    identity   text NOT NULL, -- api.Disk.PreciseIdentity
    names      text NOT NULL, -- of the disk and the node, for searching
    state      text NOT NULL
        CHECK (state IN ('waiting', 'pending', 'running', 'erased', 'failed', 'canceled', 'expired')),
    created_at bigint NOT NULL,
    deadline   bigint,        -- NULL once it has ended
    document   text NOT NULL  -- api.Erasure
);
CREATE INDEX erasures_by_time ON erasures (created_at, erasure_id);
CREATE INDEX erasures_by_node ON erasures (node_id, created_at, erasure_id);
CREATE INDEX erasures_by_identity ON erasures (identity);
CREATE INDEX erasures_by_state ON erasures (state);
CREATE INDEX erasures_by_deadline ON erasures (deadline) WHERE deadline IS NOT NULL;

-- Erasures of whole machines. Their disks are rows of erasures.
CREATE TABLE machine_erasures (
    node_id     text PRIMARY KEY,
    server_uuid text NOT NULL,
    active      boolean NOT NULL,
    document    text NOT NULL
);
CREATE UNIQUE INDEX machine_erasures_active ON machine_erasures (server_uuid) WHERE active;

--
-- Burn-in
--

-- The newest burn-in of each machine.
CREATE TABLE burn_ins (
    server_uuid  text PRIMARY KEY,
    node_id      text NOT NULL, -- empty if the machine awaited setup
    burn_in_id   text NOT NULL,
    seconds      bigint NOT NULL,
    model        text NOT NULL,
    state        text NOT NULL CHECK (state IN ('pending', 'running', 'passed', 'failed', 'incomplete', 'canceled')),
    requested_at bigint NOT NULL,
    deadline     bigint,        -- NULL once it has ended
    execution    text NOT NULL, -- api.BurnInReport.Execution
    document     text NOT NULL, -- api.BurnIn
    parts        text NOT NULL DEFAULT '' -- burnin.Parts.Digest, once the machine has finished
);
CREATE INDEX burn_ins_by_time ON burn_ins (requested_at, server_uuid);
CREATE INDEX burn_ins_by_state ON burn_ins (state, model, requested_at);
CREATE INDEX burn_ins_by_node ON burn_ins (node_id) WHERE deadline IS NOT NULL;
CREATE INDEX burn_ins_by_deadline ON burn_ins (deadline) WHERE deadline IS NOT NULL;

--
-- Delivery to nodes
--

-- What each node's agent receives.
CREATE TABLE declarations (
    node_id     text NOT NULL REFERENCES nodes (node_id),
    generation  bigint NOT NULL,
    declared_at bigint NOT NULL,
    declared_by text NOT NULL,
    digest      bytea NOT NULL,                 -- of its content, without the generation
    sealed      bytea NOT NULL,                 -- JSON, compressed and then sealed
    share       bytea,                          -- the modules' part, sealed; NULL if there is no other part
    planned     bigint NOT NULL DEFAULT 0,      -- the node's generation in the blueprint that the share came from, or 0
    lagging     boolean NOT NULL DEFAULT false, -- published although a newer share of the blueprint was not
    modules     text NOT NULL DEFAULT '{}',     -- JSON; the newest version of each module that it contains
    PRIMARY KEY (node_id, generation)
);
CREATE INDEX declarations_lagging ON declarations (node_id) WHERE lagging;

-- What operators declare for one node. It is delivered together with the node's share of the blueprint.
CREATE TABLE own_declarations (
    node_id     text PRIMARY KEY REFERENCES nodes (node_id),
    generation  bigint NOT NULL, -- the first that contains it
    state       text NOT NULL CHECK (state IN ('pending', 'applied', 'reverted')),
    declared_at bigint NOT NULL,
    declared_by text NOT NULL,
    digest      bytea NOT NULL,
    sealed      bytea NOT NULL,
    fallback    bytea            -- the last applied one, sealed; in effect after a revert
);

-- Declarations that could not be published, and when to try again.
CREATE TABLE delivery_failures (
    node_id    text PRIMARY KEY REFERENCES nodes (node_id),
    generation bigint NOT NULL,
    attempts   bigint NOT NULL,
    retry_at   bigint NOT NULL,
    error      text NOT NULL
);

-- The last known state of each agent's connection. In polled_at, broken_at and probed_at, 0 means never.
CREATE TABLE node_links (
    node_id            text PRIMARY KEY REFERENCES nodes (node_id),
    linked_at          bigint NOT NULL,
    current_generation bigint NOT NULL,
    version            text NOT NULL,
    capability         bigint NOT NULL,
    boot_id            text NOT NULL,
    image              text NOT NULL DEFAULT '',  -- what the node is running, as NAME@DIGEST
    polled_at          bigint NOT NULL DEFAULT 0, -- when the latest poll began
    broken_at          bigint NOT NULL DEFAULT 0, -- when that poll's connection broke
    probed_at          bigint NOT NULL DEFAULT 0, -- when the agent last confirmed the health of its placements
    replica_id         text NOT NULL DEFAULT '',  -- the replica that received the latest poll
    restarted_at       bigint NOT NULL DEFAULT 0, -- when the agent first polled with this boot_id, if it had another before
    load_summary       text NOT NULL DEFAULT '',  -- JSON; empty if the latest poll had none
    clock_skew_seconds bigint NOT NULL DEFAULT 0,
    zone_version       bigint NOT NULL DEFAULT 0, -- the versions of the shared sets that the node has loaded
    peers_version      bigint NOT NULL DEFAULT 0,
    shared_error       text NOT NULL DEFAULT ''   -- why it cannot load a newer one
);
CREATE INDEX node_links_boot_id ON node_links (boot_id);

-- Commands for an agent, until it has carried them out.
CREATE TABLE node_commands (
    node_id      text NOT NULL REFERENCES nodes (node_id),
    kind         text NOT NULL CHECK (kind IN ('report_now', 'give_up', 'retire', 'rekey', 'reboot', 'reboot_drained', 'patch', 'patch_drained')),
    requested_at bigint NOT NULL,
    requested_by text NOT NULL,
    delivered_at bigint,                   -- the first time
    key_id       text NOT NULL DEFAULT '', -- with key_hash, the new key of a rekey
    key_hash     bytea,
    replaces     text NOT NULL DEFAULT '', -- the key that the new one replaces when it is first used
    boot_id      text NOT NULL DEFAULT '', -- the boot in which it was delivered; another one completes a reboot
    policy       text NOT NULL DEFAULT '', -- the node's policy to restore after a drained reboot or patch
    instruction  text NOT NULL DEFAULT '', -- of a patch, or the resources of a give_up, as JSON
    result       text NOT NULL DEFAULT '', -- the agent's answer to it
    PRIMARY KEY (node_id, kind)
);
CREATE INDEX node_commands_by_kind ON node_commands (kind, requested_at);
CREATE UNIQUE INDEX node_commands_key ON node_commands (key_id) WHERE key_id <> '';

-- A node's newest apply report, and the newest in which something was not ok.
CREATE TABLE node_reports (
    node_id     text NOT NULL REFERENCES nodes (node_id),
    slot        text NOT NULL CHECK (slot IN ('newest', 'notable')),
    generation  bigint NOT NULL,
    finished_at bigint NOT NULL, -- by the node's clock
    reported_at bigint NOT NULL, -- by the control plane's clock
    digest      bytea NOT NULL,  -- of its content, without the times
    outline     text NOT NULL DEFAULT '', -- the part of the document that planning reads, or empty
    document    text NOT NULL,
    PRIMARY KEY (node_id, slot)
);

-- Each agent's latest report of its owned resources, system profile, software and placement health.
CREATE TABLE node_mirrors (
    node_id     text NOT NULL REFERENCES nodes (node_id),
    kind        text NOT NULL CHECK (kind IN ('owned', 'profile', 'software', 'health', 'services', 'services_before', 'hardware')),
    reported_at bigint NOT NULL,
    digest      bytea NOT NULL,
    outline     text NOT NULL DEFAULT '', -- the part of the document that planning reads, or empty
    document    text NOT NULL,
    PRIMARY KEY (node_id, kind)
);
CREATE INDEX node_mirrors_kind ON node_mirrors (kind, node_id);

-- The package lists that nodes have. Equal ones are stored once.
CREATE TABLE package_lists (
    list_digest text PRIMARY KEY,
    added_at    bigint NOT NULL,
    updates     text NOT NULL, -- JSON
    packages    text NOT NULL  -- a line for each: name, architecture, version and source, separated by tabs
);

CREATE TABLE node_packages (
    node_id     text PRIMARY KEY REFERENCES nodes (node_id),
    list_digest text NOT NULL REFERENCES package_lists (list_digest),
    changed_at  bigint NOT NULL
);
CREATE INDEX node_packages_list ON node_packages (list_digest);

-- Open log streams. A row passes one batch at a time from the replica that the agent reaches to the one that
-- serves the reader.
CREATE TABLE log_streams (
    stream_id  text PRIMARY KEY,
    node_id    text NOT NULL REFERENCES nodes (node_id),
    expires_at bigint NOT NULL, -- renewed while the reader is there
    request    bytea NOT NULL,  -- sealed
    seq        bigint NOT NULL, -- the latest batch; 0 until the agent answers
    batch      bytea            -- sealed; NULL once the reader has taken it
);
CREATE INDEX log_streams_of_node ON log_streams (node_id);

-- The last log lines of failed resources and unhealthy placements. They are kept apart from the reports, which
-- more callers may read.
CREATE TABLE log_excerpts (
    node_id text NOT NULL REFERENCES nodes (node_id),
    kind    text NOT NULL CHECK (kind IN ('report', 'health')),
    sealed  bytea NOT NULL,
    PRIMARY KEY (node_id, kind)
);

--
-- Secrets and grants
--

-- The newest value of each of the operators' secrets.
CREATE TABLE secrets (
    name          text PRIMARY KEY,
    version       bigint NOT NULL,
    sealed        bytea NOT NULL,
    set_at        bigint NOT NULL,
    set_by        text NOT NULL,
    first_version bigint NOT NULL DEFAULT 1, -- the earliest version that had this value
    digests       bytea                      -- sealed; one for the value of each version
);

-- Earlier values of secrets, kept while the target blueprint or a node pins them.
CREATE TABLE secret_versions (
    name          text NOT NULL,
    version       bigint NOT NULL,
    sealed        bytea NOT NULL,
    first_version bigint NOT NULL DEFAULT 1, -- as in secrets
    PRIMARY KEY (name, version)
);

-- The secrets that each node's newest declaration refers to. Declarations are sealed, and cannot be searched.
CREATE TABLE secret_uses (
    node_id text NOT NULL REFERENCES nodes (node_id),
    name    text NOT NULL, -- a restored blueprint may name a deleted secret
    PRIMARY KEY (node_id, name)
);
CREATE INDEX secret_uses_name ON secret_uses (name, node_id);

-- The static addresses in the network resource of each node's newest declaration.
CREATE TABLE declared_addresses (
    node_id text NOT NULL REFERENCES nodes (node_id),
    address text NOT NULL,
    PRIMARY KEY (node_id, address)
);
CREATE INDEX declared_addresses_address ON declared_addresses (address, node_id);

-- The secret versions that each node's newest declaration pins.
CREATE TABLE secret_pins (
    node_id text NOT NULL REFERENCES nodes (node_id),
    name    text NOT NULL,
    version bigint NOT NULL,
    PRIMARY KEY (node_id, name, version)
);
CREATE INDEX secret_pins_by_version ON secret_pins (name, version);

-- The newest version of each secret that a node was ever given. A copy of the row, with exposed set,
-- records what the machine knew when the fleet stopped trusting it.
CREATE TABLE secret_holders (
    node_id text NOT NULL REFERENCES nodes (node_id),
    name    text NOT NULL,
    exposed boolean NOT NULL,
    version bigint NOT NULL,
    PRIMARY KEY (node_id, name, exposed)
);
CREATE INDEX secret_holders_by_name ON secret_holders (name, exposed, version);

-- Servers at which nodes get accounts of their own.
CREATE TABLE providers (
    name     text PRIMARY KEY,
    kind     text NOT NULL,
    address  text NOT NULL,
    sealed   bytea NOT NULL,            -- the URL with its credential
    added_at bigint NOT NULL,
    added_by text NOT NULL,
    roles    text NOT NULL DEFAULT '[]' -- JSON
);

-- A node's account at a provider. A template names a grant by its provider, so a node has at most one at each.
CREATE TABLE grants (
    name          text PRIMARY KEY,          -- of the account
    provider      text NOT NULL REFERENCES providers (name),
    node_id       text NOT NULL REFERENCES nodes (node_id),
    member_of     text NOT NULL,
    state         text NOT NULL CHECK (state IN ('wanted', 'live', 'revoking', 'revoked')),
    sealed        bytea NOT NULL,            -- the secret; empty once it is revoked, or if the database lost it
    created_at    bigint NOT NULL,
    created_by    text NOT NULL,
    changed_at    bigint NOT NULL,
    attempts      bigint NOT NULL,
    retry_at      bigint NOT NULL,
    error         text NOT NULL,
    -- Attempts to create the account; while it is 0, an account of this name is not muster's.
    creations     bigint NOT NULL DEFAULT 0,
    recheck_until bigint                     -- until then, a delayed request of such an attempt may reach the provider
);
CREATE UNIQUE INDEX grants_standing ON grants (node_id, provider) WHERE state <> 'revoked';
CREATE INDEX grants_node ON grants (node_id, created_at);
CREATE INDEX grants_provider ON grants (provider);
CREATE INDEX grants_due ON grants (retry_at) WHERE state IN ('wanted', 'revoking');
CREATE INDEX grants_active ON grants (node_id) WHERE state IN ('wanted', 'live');
CREATE INDEX grants_rechecked ON grants (retry_at) WHERE state = 'revoked' AND recheck_until IS NOT NULL;

--
-- Planning
--

-- Every version of a module. At most one of each name is desired.
CREATE TABLE modules (
    name     text NOT NULL,
    version  bigint NOT NULL,
    document text NOT NULL,
    desired  boolean NOT NULL,
    added_at bigint NOT NULL,
    added_by text NOT NULL,
    place    text NOT NULL DEFAULT '', -- its placement rule in words, so that lists need not read the document
    PRIMARY KEY (name, version)
);
CREATE UNIQUE INDEX modules_desired ON modules (name) WHERE desired;

-- The blueprints that have been the target, in order. Each is the parent of the next.
CREATE TABLE blueprints (
    number       bigint PRIMARY KEY,
    blueprint_id text NOT NULL UNIQUE,
    parent_id    text NOT NULL,   -- empty for the first
    created_at   bigint NOT NULL,
    created_by   text NOT NULL,
    reason       text NOT NULL,
    changes      bigint NOT NULL, -- the number in its report
    whole        boolean NOT NULL, -- otherwise, document has only the changes to the parent
    document     bytea NOT NULL,  -- JSON, compressed
    report       bytea NOT NULL
);

-- Planners compete for this row by compare-and-swap.
CREATE TABLE blueprint_target (
    id           bigint PRIMARY KEY CHECK (id = 1),
    number       bigint NOT NULL, -- 0 until there is a blueprint
    blueprint_id text NOT NULL,
    planning     boolean NOT NULL,
    set_at       bigint,          -- when planning was last started or stopped
    set_by       text NOT NULL,
    reason       text NOT NULL,
    seq          bigint NOT NULL,
    CHECK ((number = 0) = (blueprint_id = ''))
);
INSERT INTO blueprint_target (id, number, blueprint_id, planning, set_by, reason, seq)
    VALUES (1, 0, '', true, '', '', 0);

-- The latest planning pass of replicas that share the database. It only spares them duplicate work.
CREATE TABLE last_pass (
    id             bigint PRIMARY KEY CHECK (id = 1),
    version        bigint NOT NULL, -- increases with every write
    replica_id     text NOT NULL,   -- the replica that ran it; empty if it failed
    read_to        bigint NOT NULL, -- the last row of recent_writes that it saw
    pause          bigint NOT NULL, -- microseconds before which the next pass does not start; 0 while this one runs
    due_in         bigint NOT NULL, -- microseconds after the pause at which it starts even without a change
    planned_at     bigint NOT NULL, -- 0 until there is a report
    report_version bigint NOT NULL, -- the version that last changed the report
    report         bytea            -- JSON, compressed with Zstandard
);

-- One replica of a module on a node.
CREATE TABLE placements (
    placement_id text PRIMARY KEY,
    node_id      text NOT NULL REFERENCES nodes (node_id),
    disk_id      text NOT NULL,
    module       text NOT NULL,
    kind         text NOT NULL CHECK (kind IN ('base', 'per_node', 'per_disk', 'service')),
    state        text NOT NULL CHECK (state IN ('reserved', 'placed', 'moving', 'removed', 'lost')),
    created_at   bigint NOT NULL,
    seq          bigint NOT NULL,
    name         text NOT NULL DEFAULT '',
    version      bigint NOT NULL DEFAULT 0,
    transient_id text NOT NULL DEFAULT '',
    changed_at   bigint NOT NULL DEFAULT 0 -- when its state last changed
);
CREATE INDEX placements_of_node ON placements (node_id) WHERE state <> 'removed';
CREATE INDEX placements_by_node ON placements (node_id, placement_id);
CREATE INDEX placements_by_module ON placements (module, placement_id);
CREATE INDEX placements_active ON placements (placement_id) WHERE state IN ('reserved', 'placed', 'moving');

-- Moves of placements. A move outlives its nodes, so it has no foreign keys.
CREATE TABLE moves (
    move_id      text PRIMARY KEY,
    placement_id text NOT NULL,
    from_node    text NOT NULL,
    to_node      text NOT NULL,
    outcome      text NOT NULL CHECK (outcome IN ('', 'done', 'failed', 'cancelled')), -- empty until it has ended
    started_at   bigint NOT NULL,
    ended_at     bigint,
    from_machine text NOT NULL DEFAULT '', -- with to_machine, because other hardware may take over a node
    to_machine   text NOT NULL DEFAULT '',
    migration    text NOT NULL DEFAULT '', -- api.MigrationAttempt; empty unless it is a live migration
    CHECK ((outcome = '') = (ended_at IS NULL))
);
CREATE INDEX moves_unfinished ON moves (from_node, to_node) WHERE outcome = '';
CREATE INDEX moves_unfinished_to ON moves (to_node) WHERE outcome = '';
CREATE INDEX moves_from_node ON moves (from_node);
CREATE INDEX moves_to_node ON moves (to_node);
CREATE INDEX moves_from_machine ON moves (from_machine);
CREATE INDEX moves_to_machine ON moves (to_machine);

-- The history of rollouts. The target blueprint holds the current ones.
CREATE TABLE rollouts (
    rollout_id text PRIMARY KEY,
    seq        bigint NOT NULL UNIQUE, -- the audit entry of its start
    module     text NOT NULL,          -- empty for a reboot
    node_id    text NOT NULL DEFAULT '', -- the first node of a reboot
    active     boolean NOT NULL,
    document   text NOT NULL,
    summary    text NOT NULL,          -- the document without its lists of nodes
    versions   text NOT NULL DEFAULT '{}' -- the package versions that a patch has fixed
);
CREATE INDEX rollouts_of_module ON rollouts (module, seq);
CREATE INDEX rollouts_active ON rollouts (seq) WHERE active;

-- The disruption budget. Empty until an operator sets it.
CREATE TABLE budget (
    id                bigint PRIMARY KEY CHECK (id = 1),
    document          text NOT NULL,             -- api.Budget as JSON
    patch_due_from    bigint NOT NULL DEFAULT 0, -- maintenance windows that opened before this owe no recurring patch
    patched_at        bigint NOT NULL DEFAULT 0, -- when a window last had its one attempt
    patch_obstacle    text NOT NULL DEFAULT '',  -- why a window has had no patch
    patch_obstacle_at bigint NOT NULL DEFAULT 0,
    patch_given_up    boolean NOT NULL DEFAULT FALSE -- the attempt at patched_at started no patch
);

--
-- Trust quorums
--

CREATE TABLE quorum_policy (
    id               bigint PRIMARY KEY CHECK (id = 1),
    enabled          boolean NOT NULL,
    recovery_key     text NOT NULL, -- the public half
    label            text NOT NULL,
    allow_standalone boolean NOT NULL
);

CREATE TABLE quorums (
    name        text PRIMARY KEY,
    label_value text NOT NULL,
    record      text NOT NULL,    -- JSON, with only hashes and ciphertext
    version     text NOT NULL,    -- digest of what its members are sent
    closed      boolean NOT NULL,
    restored    boolean NOT NULL, -- the database went back in time since its last proposal
    due         boolean NOT NULL, -- it may need a change
    rev         bigint NOT NULL   -- raised by every change to it or to one of its nodes
);
CREATE INDEX quorums_due ON quorums (name) WHERE due;
CREATE INDEX quorums_by_label ON quorums (label_value);

CREATE TABLE quorum_members (
    node_id  text PRIMARY KEY REFERENCES nodes (node_id),
    quorum   text NOT NULL, -- empty until the node is assigned
    standing text NOT NULL,
    report   text NOT NULL  -- JSON; empty if the agent must report again
);
CREATE INDEX quorum_members_by_quorum ON quorum_members (quorum);

--
-- Event webhooks
--

-- An operator's webhook, or the receiver of a module's on_expunge hook.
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
    delivered_at bigint,
    module       text NOT NULL    -- empty for an operator's webhook
);

-- The payload of an event is built from the audit entry. A hook call has its own.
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
    retry_at     bigint, -- NULL unless pending
    attempted_at bigint, -- this and the following columns describe the latest attempt
    status       bigint NOT NULL,
    duration_ms  bigint NOT NULL,
    error        text NOT NULL,
    placement_id text NOT NULL, -- this and the following columns are empty except for a hook call
    node_id      text NOT NULL,
    body         text NOT NULL,
    PRIMARY KEY (webhook, number)
);
CREATE INDEX webhook_deliveries_by_state ON webhook_deliveries (webhook, state, number);
CREATE INDEX hook_calls_by_id ON webhook_deliveries (message_id) WHERE placement_id <> '';
CREATE INDEX hook_calls_of_placement ON webhook_deliveries (placement_id, message_id) WHERE placement_id <> '';

--
-- Replicas
--

-- The musterd processes that share this database. Times are by the database server's clock.
CREATE TABLE replicas (
    replica_id      text PRIMARY KEY,
    host            text NOT NULL,
    url             text NOT NULL,
    version         text NOT NULL,
    started_at      bigint NOT NULL,
    last_seen       bigint NOT NULL,
    clock_offset_ms bigint NOT NULL,
    stopped         boolean NOT NULL,
    node_id         text NOT NULL DEFAULT '', -- set if it runs on a node of the fleet
    lag             text NOT NULL DEFAULT '', -- JSON: how it was behind at last_seen, if it was
    recipient       text NOT NULL DEFAULT '', -- a public key whose private half the replica has only in memory
    offered_key     text NOT NULL DEFAULT ''  -- during a rotation, the new master key, encrypted for recipient
);

-- The nodes that have, or may get, the master key.
CREATE TABLE key_holders (
    node_id     text PRIMARY KEY REFERENCES nodes (node_id),
    state       text NOT NULL,
    changed_at  bigint NOT NULL,
    changed_by  text NOT NULL,
    replica_id  text NOT NULL, -- the musterd that last ran there, or ''
    login       text NOT NULL, -- its own role in PostgreSQL, or ''
    exposed_key text NOT NULL  -- fingerprint of the master key when its access ended, or ''
);

--
-- Recovery
--

-- The latest time that is known to have passed, and whether a replica doubts its clock.
CREATE TABLE clock (
    id       bigint PRIMARY KEY CHECK (id = 1),
    document text NOT NULL -- clock.Record
);

-- The latest time that the database went back in time. Empty if it never has.
CREATE TABLE recovery (
    id           bigint PRIMARY KEY CHECK (id = 1),
    active       boolean NOT NULL,
    since        bigint NOT NULL,
    cause        text NOT NULL,
    restored_seq bigint NOT NULL,               -- with restored_at, the last audit entry when recovery began
    restored_at  bigint NOT NULL,
    lost         text NOT NULL,                 -- the newest checkpoint that the database lacks; may be empty
    resumed      text NOT NULL,                 -- the signed checkpoint that began the current incarnation; may be empty
    journaled    boolean NOT NULL DEFAULT false -- a replica's journal had all the changes that the database lost
);

-- Audit entries that the database lost and a replica's state directory still had.
CREATE TABLE lost_changes (
    hash  text PRIMARY KEY,
    seq   bigint NOT NULL,
    entry text NOT NULL -- JSON
);

-- Nodes that may have a declaration that the database does not know.
CREATE TABLE node_holds (
    node_id    text PRIMARY KEY REFERENCES nodes (node_id),
    baseline   bigint NOT NULL,  -- the node is held while its generation is above this
    generation bigint NOT NULL,  -- as reported by its agent; -1 until it reports
    restored   boolean NOT NULL, -- created by entering recovery mode, not by the agent's report
    accepted   boolean NOT NULL,
    digests    bytea             -- sealed; of the agent's declaration
);
