package lifecycle

import (
	"time"

	"muster.internal/api"
)

// Events of a live migration. The planner raises all of them.
const (
	SendGuest         api.Event = "send_guest"
	AbortMigration    api.Event = "abort_migration"
	ReleaseGuest      api.Event = "release_guest"
	RecoverGuest      api.Event = "recover_guest"
	SettleMigration   api.Event = "settle_migration"
	StallMigration    api.Event = "stall_migration"
	EndMigration      api.Event = "end_migration"
	FailMigration     api.Event = "fail_migration"
	WithdrawMigration api.Event = "withdraw_migration"
)

// migrationLifecycle is the state machine of a live migration. A migration involves two machines, so
// its state is not part of the per-machine State.
var migrationLifecycle = defineMigration()

func defineMigration() *lifecycle {
	const (
		preparing   = api.MigrationPreparing
		copying     = api.MigrationCopying
		canceling   = api.MigrationCanceling
		handingOver = api.MigrationHandingOver
		recovering  = api.MigrationRecovering
		cleaningUp  = api.MigrationCleaningUp
	)
	type R = row[api.MigrationState]
	type Exit = stateExit[api.MigrationState]
	// stalls returns a timeout that leaves the state unchanged and only alerts an operator. It is for
	// the states in which it is unknown which node has the guest, because the passing of time alone
	// cannot answer that question.
	stalls := func(s api.MigrationState) *Exit {
		return &Exit{After: 2 * time.Minute, Raises: StallMigration, LeadsTo: s, OperatorExit: Expunge}
	}
	return define("migration", "one attempt to move a running guest to another node", perChange, nil,
		[]stateDef[api.MigrationState]{
			{State: preparing, Doc: "the destination gets ready; the source has not been told",
				End: &Exit{After: 10 * time.Minute, Raises: AbortMigration, LeadsTo: cleaningUp, OperatorExit: Resume}},
			{State: copying, Doc: "the guest runs at the source, which copies it; progress restarts the timeout",
				End: &Exit{After: 10 * time.Minute, Raises: AbortMigration, LeadsTo: canceling, OperatorExit: Resume}},
			{State: canceling, Doc: "waiting for the source to say whether it still has the guest", End: stalls(canceling)},
			{State: handingOver, Doc: "the source has released the guest; waiting for the destination to resume it", End: stalls(handingOver)},
			{State: recovering, Doc: "one end is fenced, or the released guest was not resumed; waiting for the other end", End: stalls(recovering)},
			{State: cleaningUp, Doc: "it is known which node has the guest; the other deletes its copy",
				End: &Exit{After: time.Minute, Raises: EndMigration, LeadsTo: api.MigrationCompleted, OperatorExit: Expunge}},
			{State: api.MigrationCompleted, Doc: "the destination has the guest"},
			{State: api.MigrationFailed, Doc: "the guest did not move; the planner tries again if it can"},
			{State: api.MigrationCanceled, Doc: "the guest did not move, and no longer has to"},
		}, []R{
			{On: SendGuest, From: in(preparing), To: copying},
			{On: AbortMigration, From: in(preparing), To: cleaningUp},
			{On: AbortMigration, From: in(copying), To: canceling},
			{On: ReleaseGuest, From: in(preparing, copying, canceling), To: handingOver},
			{On: RecoverGuest, From: in(preparing, copying, canceling, handingOver), To: recovering},
			{On: SettleMigration, From: in(preparing, copying, canceling, handingOver, recovering), To: cleaningUp},
			{On: StallMigration, From: in(canceling, handingOver, recovering), Already: true,
				Doc: "`muster status` shows it"},
			{On: EndMigration, From: in(cleaningUp), To: api.MigrationCompleted, Doc: "if the destination has the guest"},
			{On: FailMigration, From: in(cleaningUp), To: api.MigrationFailed,
				Doc: "instead of `end_migration`, after an error"},
			{On: WithdrawMigration, From: in(cleaningUp), To: api.MigrationCanceled,
				Doc: "instead of `end_migration`, after a cancellation"},
		})
}

// ApplyMigration returns a migration's state after event e, and whether e is allowed in state s.
func ApplyMigration(s api.MigrationState, e api.Event) (next api.MigrationState, allowed bool) {
	return applyAlone(migrationLifecycle, s, e)
}

// MigrationTimeout returns how long a migration may stay in state s, or 0 if s is final.
func MigrationTimeout(s api.MigrationState) time.Duration {
	return migrationLifecycle.timeout(string(s))
}
