package lifecycle

import (
	"time"

	"muster.internal/api"
)

// Timeouts of transitional states.
const (
	CodeDeadline  = time.Hour // for approving an approval code, and for fetching the key afterwards
	ProbeDeadline = 15 * time.Minute
)

const none api.RegistrationState = NoRegistration

// registrationRows returns the registration lifecycle and those that depend on it:
// approval code, credential, credential bundle, pinned image, tombstone, and whether the
// machine was ever disabled.
func registrationRows() []*lifecycle {
	const (
		pending  = api.Pending
		appr     = api.Approved
		disabled = api.Disabled
		awaiting = api.AwaitingSetup
		setting  = api.SettingUp
	)
	type R = row[api.RegistrationState]
	type P = stateDef[api.RegistrationState]
	return []*lifecycle{
		define("registration", "the control plane's trust in a machine", perMachine,
			func(s *State, _ int) *api.RegistrationState { return &s.Registration },
			[]P{
				{State: none, Doc: "never seen, or deleted"},
				{State: pending, Doc: "requested to join; waiting for an operator's approval", End: &stateExit[api.RegistrationState]{
					After: UnapprovedDeadline, Raises: Lapse, Leads: none, Out: Disable, Unless: wasIn}},
				{State: awaiting, Doc: "a bare machine announced itself; it has no credential and is waiting for setup approval", End: &stateExit[api.RegistrationState]{
					After: UnapprovedDeadline, Raises: Lapse, Leads: none, Out: Delete, Unless: wasIn}},
				{State: setting, Doc: "an operator approved the destructive install, which is now running", End: &stateExit[api.RegistrationState]{
					After: api.SetupDeadline, Raises: Expire, Leads: awaiting, Out: CancelSetup}},
				{State: appr, Doc: "a member of the fleet"},
				{State: disabled, Doc: "taken out of service; its key is revoked and its record is kept"},
			},
			append(replaceRegistration(), []R{
				{On: Register, From: in(none, pending), When: all(autoApproved), Needs: all(untombstoned, sameMachine), To: appr, Doc: "uses one slot of the window"},
				{On: Register, From: in(none, pending, disabled), When: all(not(autoApproved)), Needs: all(untombstoned, sameMachine), To: pending, Doc: "a new approval code and poll token each time"},
				{On: Redeem, From: in(none, pending, disabled), Needs: all(untombstoned, sameMachine, tokenValid), To: appr, Doc: "tokens are single-use"},
				{On: Redeem, From: in(appr), Needs: all(sameMachine, tokenValid, mayReplace), Stay: true, Doc: "the same node; the old key is revoked"},
				{On: Approve, From: in(pending), Needs: all(codeOpen, code), To: appr},
				{On: ExpireKey, From: in(appr), Needs: all(keyUndelivered, overdue), To: disabled, Doc: "the machine must register again"},

				{On: Announce, From: in(none), Needs: all(untombstoned, sameMachine, admitted), To: awaiting},
				{On: Announce, From: in(awaiting), Needs: all(sameMachine), Stay: true, Doc: "sysinfo is refreshed"},
				{On: Announce, From: in(pending, appr, setting), Needs: all(sameMachine), Stay: true, Doc: "updates only last_seen"},
				{On: Announce, From: in(disabled), Needs: all(untombstoned, sameMachine), Stay: true, Doc: "updates only last_seen"},
				{On: Survey, From: in(awaiting), Needs: all(session), Stay: true, Doc: "records the disks"},

				{On: ApproveSetup, From: in(awaiting), Needs: all(sessionAlive, surveyed, layout, planSeen, confirmed), To: setting, Doc: "the only way to start a setup; begins a new attempt"},
				{On: Take, From: in(setting), Needs: all(bundleReady, attempt, session), Stay: true, Doc: "once per attempt"},
				{On: SetupComplete, From: in(setting), Needs: all(bundleTaken, attempt, proof), To: appr},
				{On: SetupComplete, From: in(appr), Needs: all(attempt, proof), Already: true},
				{On: Refresh, From: in(setting), Needs: all(bundleTaken, attempt), To: appr, Doc: "the key proves success if the completion report was lost"},
				{On: Refresh, From: in(appr), Needs: all(keyLive), Stay: true, Doc: "inventory is refreshed"},
				{On: SetupFailed, From: in(setting), Needs: all(attempt), To: awaiting},
				{On: SetupFailed, From: in(awaiting), Needs: all(attempt), Already: true},
				{On: Void, From: in(setting), When: all(otherSession), Needs: all(mayVoid), To: awaiting},
				{On: Void, From: in(setting), When: all(not(otherSession)), Needs: all(sessionOver, bundleReady), To: awaiting, Doc: "an approval is valid for one connection only"},
				{On: Expire, From: in(setting), Needs: all(overdue), To: awaiting},
				{On: CancelSetup, From: in(setting), To: awaiting},
				{On: CancelSetup, From: in(awaiting), Already: true},

				{On: Disable, From: in(pending, appr), To: disabled},
				{On: Disable, From: in(disabled), Already: true},
				{On: FactoryReset, From: in(appr, disabled), Needs: all(untombstoned, nothingPlaced, noReservation, noMove, unclaimed, acknowledged, hasEnrollmentImage), To: awaiting},
				{On: Delete, From: in(pending, awaiting, disabled), Needs: all(nothingPlaced, unclaimed), To: none},
				{On: Delete, From: in(none), Already: true},
				{On: Lapse, From: in(pending, awaiting), Needs: all(overdue, neverIn), To: none},
				{On: Expunge, From: in(pending, appr, disabled), To: disabled},
				{On: DecommissionNode, From: in(pending, appr, disabled), To: disabled, Doc: "it may register again, as a new node"},
			}...)),
		codeRows(), credentialRows(), bundleRows(), imageRows(), tombstoneRows(), pastRows(),
	}
}

func codeRows() *lifecycle {
	type R = row[Code]
	return define("approval code", "the six-character code that an operator enters to approve a pending machine", perMachine,
		func(s *State, _ int) *Code { return &s.Code },
		[]stateDef[Code]{
			{State: NoCode, Doc: "no code; the machine must register again to get one"},
			{State: CodeOpen, Doc: "displayed on the machine", End: &stateExit[Code]{After: CodeDeadline, Raises: ExpireCode, Leads: NoCode, Out: Disable}},
		},
		[]R{
			{On: Register, From: in(NoCode, CodeOpen), When: all(not(autoApproved)), To: CodeOpen, Doc: "invalidates any earlier code"},
			{On: Register, From: in(NoCode, CodeOpen), When: all(autoApproved), To: NoCode, Doc: "no code is needed"},
			{On: Redeem, From: in(NoCode, CodeOpen), To: NoCode},
			{On: TakeOver, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Supersede, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Approve, From: in(CodeOpen), To: NoCode, Doc: "single use"},
			{On: ExpireCode, From: in(CodeOpen), Needs: all(overdue), To: NoCode},
			{On: Disable, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Delete, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Lapse, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Expunge, From: in(NoCode, CodeOpen), To: NoCode},
			{On: DecommissionNode, From: in(NoCode, CodeOpen), To: NoCode},
		})
}

func credentialRows() *lifecycle {
	type R = row[Credential]
	return define("credential", "the agent key that is bound to the machine, with its ticket keys", perMachine,
		func(s *State, _ int) *Credential { return &s.Credential },
		[]stateDef[Credential]{
			{State: NoCredential, Doc: "no key"},
			{State: Reserved, Doc: "has an ID; the secret is generated when the booter fetches the credential bundle", End: &stateExit[Credential]{
				After: api.SetupDeadline, Raises: Expire, Leads: NoCredential, Out: CancelSetup}},
			{State: Undelivered, Doc: "has an ID; the secret is generated when the machine polls for it", End: &stateExit[Credential]{
				After: CodeDeadline, Raises: ExpireKey, Leads: NoCredential, Out: Disable}},
			{State: Live, Doc: "authenticates the machine"},
		},
		[]R{
			{On: Register, From: in(NoCredential), When: all(autoApproved), To: Undelivered},
			{On: Register, From: in(NoCredential), When: all(not(autoApproved)), Stay: true},
			{On: Redeem, From: in(NoCredential, Undelivered), To: Live, Doc: "the secret is sent once, in the response"},
			{On: Redeem, From: in(Live), Stay: true, Doc: "replaces the key"},
			{On: TakeOver, From: in(NoCredential), To: Live, Doc: "the secret is sent once, in the response"},
			{On: Supersede, From: in(NoCredential, Undelivered, Live), To: NoCredential, Doc: "revoked immediately"},
			{On: Approve, From: in(NoCredential), To: Undelivered},
			{On: Deliver, From: in(Undelivered), To: Live, Doc: "the secret is sent once"},
			{On: ExpireKey, From: in(Undelivered), To: NoCredential},
			{On: ApproveSetup, From: in(NoCredential), To: Reserved},
			{On: Take, From: in(Reserved), To: Live, Doc: "the secret is sent once, encrypted"},
			{On: SetupFailed, From: in(Reserved, Live), To: NoCredential},
			{On: Void, From: in(Reserved, Live), To: NoCredential},
			{On: Expire, From: in(Reserved, Live), To: NoCredential},
			{On: CancelSetup, From: in(Reserved, Live), To: NoCredential},
			{On: Disable, From: in(NoCredential, Undelivered, Live), To: NoCredential},
			{On: FactoryReset, From: in(NoCredential, Undelivered, Live), To: NoCredential},
			{On: Expunge, From: in(NoCredential, Undelivered, Live), To: NoCredential},
			{On: DecommissionNode, From: in(NoCredential, Undelivered, Live), To: NoCredential},
		})
}

func bundleRows() *lifecycle {
	type R = row[Bundle]
	return define("bundle", "the configuration and secrets that an approved setup delivers to the machine", perMachine,
		func(s *State, _ int) *Bundle { return &s.Bundle },
		[]stateDef[Bundle]{
			{State: NoBundle, Doc: "no setup is approved"},
			{State: BundleReady, Doc: "the booter may fetch it once", End: &stateExit[Bundle]{
				After: api.SetupDeadline, Raises: Expire, Leads: NoBundle, Out: CancelSetup}},
			{State: BundleTaken, Doc: "the booter has fetched it; the install may be running", End: &stateExit[Bundle]{
				After: api.SetupDeadline, Raises: Expire, Leads: NoBundle, Out: CancelSetup}},
		},
		[]R{
			{On: ApproveSetup, From: in(NoBundle), To: BundleReady},
			{On: Take, From: in(BundleReady), To: BundleTaken},
			{On: SetupComplete, From: in(BundleTaken), To: NoBundle},
			{On: Refresh, From: in(BundleTaken), To: NoBundle},
			{On: Refresh, From: in(NoBundle), Stay: true},
			{On: SetupFailed, From: in(BundleReady, BundleTaken), To: NoBundle},
			{On: Void, From: in(BundleReady, BundleTaken), To: NoBundle},
			{On: Expire, From: in(BundleReady, BundleTaken), To: NoBundle},
			{On: CancelSetup, From: in(BundleReady, BundleTaken), To: NoBundle},
		})
}

func imageRows() *lifecycle {
	type R = row[Image]
	both := in(NoImage, Assigned)
	return define("pinned image", "the image that the machine will boot once it is set up", perMachine,
		func(s *State, _ int) *Image { return &s.Image },
		[]stateDef[Image]{
			{State: NoImage, Doc: "no image; completing setup enrolls no boot record"},
			{State: Assigned, Doc: "the policy's enrollment image at the time of approval"},
		},
		[]R{
			{On: ApproveSetup, From: in(NoImage), When: all(hasEnrollmentImage), To: Assigned},
			{On: ApproveSetup, From: in(NoImage), When: all(not(hasEnrollmentImage)), Stay: true},
			{On: SetupFailed, From: both, To: NoImage},
			{On: Void, From: both, To: NoImage},
			{On: Expire, From: both, To: NoImage},
			{On: CancelSetup, From: both, To: NoImage},
			{On: FactoryReset, From: both, To: NoImage},
			{On: Delete, From: both, To: NoImage},
			{On: Expunge, From: both, To: NoImage},
			{On: Supersede, From: both, To: NoImage},
			{On: DecommissionNode, From: both, To: NoImage},
		})
}

func tombstoneRows() *lifecycle {
	type R = row[Tombstone]
	return define("tombstone", "prevents an expunged machine from registering", perMachine,
		func(s *State, _ int) *Tombstone { return &s.Tombstone },
		[]stateDef[Tombstone]{
			{State: NoTombstone, Doc: "the machine may register"},
			{State: Tombstoned, Doc: "expunged; cannot register until an operator readmits it, even if the registration is deleted"},
		},
		[]R{
			{On: Expunge, From: in(NoTombstone), To: Tombstoned},
			{On: Readmit, From: in(Tombstoned), Needs: all(nodeGone), To: NoTombstone},
		})
}

func pastRows() *lifecycle {
	type R = row[Past]
	both := in(NoPast, WasDisabled)
	return define("past", "whether a machine is eligible for auto-approval", perMachine,
		func(s *State, _ int) *Past { return &s.Past },
		[]stateDef[Past]{
			{State: NoPast, Doc: "an open window may approve it"},
			{State: WasDisabled, Doc: "previously disabled; rejoining requires an operator's approval"},
		},
		[]R{
			{On: Disable, From: both, To: WasDisabled},
			{On: ExpireKey, From: in(NoPast), To: WasDisabled},
			{On: Expunge, From: both, To: WasDisabled},
			{On: DecommissionNode, From: both, To: WasDisabled},
			{On: Supersede, From: both, To: WasDisabled},
			{On: TakeOver, From: both, To: NoPast, Doc: "authorized by an operator"},
			{On: Approve, From: both, To: NoPast, Doc: "authorized by an operator"},
			{On: Redeem, From: both, To: NoPast, Doc: "authorized by an operator"},
			{On: ApproveSetup, From: both, To: NoPast, Doc: "authorized by an operator"},
			{On: Delete, From: both, To: NoPast},
		})
}
