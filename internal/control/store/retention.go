package store

import "time"

// This file says how long the database keeps records, and how many. Package expiry lists the rule of
// each table, and deletes the rows that no feature deletes itself.

// How long records are kept.
const (
	// DefaultAuditRetention is how long audit entries stay in the database before they are archived.
	DefaultAuditRetention = 365 * 24 * time.Hour
	// HistoryRetention is how long records of past work are kept. Their audit entries outlive them.
	HistoryRetention = 365 * 24 * time.Hour
	// EndedRetention is how long an enrollment token, enrollment window or workload claim is kept after
	// it has ended.
	EndedRetention = 30 * 24 * time.Hour
	// DeclineRetention is how long an address that a NIC has found in use is assigned last.
	DeclineRetention = 24 * time.Hour
	// TraceRetention is how long a boot trace is kept.
	TraceRetention = 14 * 24 * time.Hour
	// WebhookRetention is how long a webhook delivery is kept after its last attempt. Pending
	// deliveries are always kept.
	WebhookRetention = 7 * 24 * time.Hour
	// HookRetention is how long a hook call is kept after it has ended.
	HookRetention = 365 * 24 * time.Hour
	// BlobGrace is how long an unreferenced blob is kept. It must not be deleted at once, because clients
	// upload an image's blobs before its manifest, and skip the blobs that the server already has.
	BlobGrace = 24 * time.Hour
)

// How many records are kept. The oldest are deleted first.
const (
	// KeptStepRuns is how many runs of operators' steps are kept for each machine.
	KeptStepRuns    = 16
	MaxDeclarations = 10     // per node, for troubleshooting
	MaxDelivered    = 10_000 // successful deliveries per webhook
	MaxTraces       = 20_000 // boot traces of all booters
	MaxBooterTraces = 5_000  // boot traces per booter, so that one cannot displace the traces of the others
	// MaxRolloutHistory is the number of rollouts that are kept for each module's versions, for its inputs, for
	// reboots, and for the own resources of all nodes, besides those in the target blueprint.
	MaxRolloutHistory = 20
	// MaxIdempotencyKeys is the number of keys kept for each caller. A further key displaces the
	// oldest, so that a busy caller is never refused.
	MaxIdempotencyKeys = 10_000
)

// The limits of the blueprint history.
const (
	// BlueprintBatch is the size of the batches in which blueprints are pruned, and how many are always
	// kept. The first blueprint of each batch is stored whole and not as a delta, so it can still be
	// loaded after the previous batch has been pruned.
	BlueprintBatch    = 100
	MaxBlueprints     = 1000
	MaxBlueprintBytes = 256 << 20
)

// Hardware snapshots (collections) retained per machine. Unapproved machines get fewer,
// because their reports are untrusted.
const (
	MaxCollections          = 50
	MaxUnadoptedCollections = 5
)

// Limits on the rows that are kept per machine. Without them, a machine could fill the database by
// naming new disks or workloads in every report.
const (
	MaxFormerDisks      = 1024
	MaxForeignWorkloads = 4096
)

// Limits for an install log: the number of leading and trailing lines, and the trailing bytes of the
// script's output.
const (
	InstallLogHeadLines = 50
	InstallLogTailLines = 200
	MaxInstallOutput    = 8 << 10
	MaxInstallLogs      = 16 // logs per machine
)

// DriftRetention is how long a node still counts as drifted after its agent has corrected the drift.
const DriftRetention = 24 * time.Hour
