-- The accounts that muster creates in BMCs, the runs of operators' steps, and the holds on addresses.

-- +goose Up

-- The accounts that muster creates in BMCs.
CREATE TABLE bmc_accounts (
    server_uuid text PRIMARY KEY,
    document    text NOT NULL,
    sealed      bytea NOT NULL, -- the passwords that the BMC may have, newest first
    node_id     text NOT NULL,  -- of the node that must set the newest password; otherwise empty
    due_at      bigint          -- of the next step of a creation or change; otherwise NULL
);
CREATE INDEX bmc_accounts_due ON bmc_accounts (due_at) WHERE due_at IS NOT NULL;
CREATE INDEX bmc_accounts_of_node ON bmc_accounts (node_id) WHERE node_id <> '';

-- The runs of operators' steps on machines that await setup.
CREATE TABLE step_runs (
    server_uuid text NOT NULL,
    number      bigint NOT NULL, -- counts the machine's runs; only the newest can be open
    run_id      text NOT NULL,
    step        text NOT NULL,
    state       text NOT NULL CHECK (state IN ('pending', 'running', 'rebooting', 'succeeded', 'failed', 'interrupted', 'canceled')),
    boot_key    text NOT NULL,   -- api.StepOrder.BootKey
    deadline    bigint,          -- NULL once it has ended or is overdue
    document    text NOT NULL,   -- api.StepRun, without its output
    output      text NOT NULL,   -- store.StepOutput
    PRIMARY KEY (server_uuid, number)
);
CREATE INDEX step_runs_by_state ON step_runs (state);
CREATE INDEX step_runs_by_deadline ON step_runs (deadline) WHERE deadline IS NOT NULL;

-- One table for everything that keeps an address from being given out.
CREATE TABLE address_holds (
    address    text NOT NULL,
    reason     text NOT NULL CHECK (reason IN ('reserved', 'leased', 'replaced', 'declined', 'installed', 'declared')),
    holder     text NOT NULL, -- a server UUID if installed, a node ID if declared, and otherwise a MAC address
    expires_at bigint,        -- NULL if an event ends the hold
    PRIMARY KEY (address, reason, holder)
);
CREATE INDEX address_holds_of_holder ON address_holds (holder, reason);

INSERT INTO address_holds (address, reason, holder)
SELECT address, 'reserved', mac FROM boot_records WHERE address <> '';

INSERT INTO address_holds (address, reason, holder)
SELECT d.address, 'declared', d.node_id FROM declared_addresses d
JOIN nodes n ON n.node_id = d.node_id WHERE n.state <> 'decommissioned';

-- SQLite and PostgreSQL share no function that splits text, so the list is read one character at a time.
WITH RECURSIVE reader (server_uuid, word, rest) AS (
    SELECT server_uuid, CAST('' AS text), static_addresses FROM registrations
    WHERE static_addresses <> '' AND disk_layout IS NOT NULL AND state <> 'awaiting_setup'
    UNION ALL
    SELECT server_uuid, CASE WHEN substr(rest, 1, 1) = ' ' THEN '' ELSE word || substr(rest, 1, 1) END, substr(rest, 2)
    FROM reader WHERE rest <> ''
)
INSERT INTO address_holds (address, reason, holder)
SELECT DISTINCT word, 'installed', server_uuid FROM reader WHERE word <> '' AND substr(rest, 1, 1) = ' ';

-- Only the audit log has the old address of a NIC that has not booted since its address was changed. The
-- two databases share no JSON function either. The address is followed by the key "rescue_until".
WITH RECURSIVE reader (mac, rest) AS (
    SELECT b.mac, a.detail FROM boot_records b CROSS JOIN audit a
    WHERE b.operator_modified = 1 AND b.state <> 'decommissioned' AND a.subject = 'boot-record/' || b.mac
      AND a.action = 'set' AND a.at >= b.last_seen AND a.detail LIKE '%"old_address"%'
    UNION ALL
    SELECT mac, substr(rest, 2) FROM reader WHERE rest <> '' AND substr(rest, 1, 15) <> '"old_address":"'
)
INSERT INTO address_holds (address, reason, holder)
SELECT DISTINCT rtrim(substr(rest, 16, 15), '",rescue'), 'replaced', mac FROM reader
WHERE substr(rest, 1, 15) = '"old_address":"';

DROP TABLE declared_addresses;
DROP INDEX registrations_static;
ALTER TABLE registrations DROP COLUMN static_addresses;

-- The resources of a node's latest drift, as JSON, and when its agent first reported none after that.
ALTER TABLE node_reports ADD COLUMN drift text NOT NULL DEFAULT '';
ALTER TABLE node_reports ADD COLUMN drift_ended_at bigint;
CREATE INDEX node_reports_drift ON node_reports (drift_ended_at) WHERE drift <> '';

CREATE INDEX audit_unrequested_reboots ON audit (at) WHERE action = 'unrequested_reboot';
