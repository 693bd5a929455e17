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

// defineRegistrationLifecycles returns the registration lifecycle and those that depend on it:
// approval code, credential, credential bundle, permit, pinned image, tombstone, and whether the
// machine was ever disabled.
func defineRegistrationLifecycles() []*lifecycle {
	const (
		pending   = api.Pending
		approved  = api.Approved
		disabled  = api.Disabled
		awaiting  = api.AwaitingSetup
		settingUp = api.SettingUp
	)
	type R = row[api.RegistrationState]
	type P = stateDef[api.RegistrationState]
	return []*lifecycle{
		define("registration", "the control plane's trust in a machine", perMachine,
			func(s *State, _ int) *api.RegistrationState { return &s.Registration },
			[]P{
				{State: none, Doc: "never seen, or deleted"},
				{State: pending, Doc: "requested to join; waiting for an operator's approval",
					End: &stateExit[api.RegistrationState]{
						After: UnapprovedDeadline, Raises: ExpireRegistration, LeadsTo: none, OperatorExit: Disable, Unless: hasJoined}},
				{State: awaiting, Doc: "a bare machine announced itself; it has no credential and is waiting for setup approval",
					End: &stateExit[api.RegistrationState]{
						After: UnapprovedDeadline, Raises: ExpireRegistration, LeadsTo: none, OperatorExit: Delete, Unless: hasJoined}},
				{State: settingUp, Doc: "an operator approved the destructive install, which has not ended",
					End: &stateExit[api.RegistrationState]{
						After: api.SetupDeadline, Raises: Expire, LeadsTo: awaiting, OperatorExit: CancelSetup}},
				{State: approved, Doc: "a member of the fleet"},
				{State: disabled, Doc: "taken out of service; its key is revoked and its record is kept"},
			},
			append(replaceRegistration(), []R{
				{On: Register, From: in(none, pending), When: all(autoApproved), Needs: all(untombstoned, sameMachine), To: approved,
					Doc: "uses one slot of the window"},
				{On: Register, From: in(none, pending, disabled), When: all(not(autoApproved)), Needs: all(untombstoned, sameMachine), To: pending,
					Doc: "a new approval code and poll token each time"},
				{On: Redeem, From: in(none, pending, disabled), Needs: all(untombstoned, sameMachine, tokenValid), To: approved,
					Doc: "tokens are single-use"},
				{On: Redeem, From: in(approved), Needs: all(sameMachine, tokenValid, mayReplace), Stay: true,
					Doc: "the same node; the old key is revoked"},
				{On: Approve, From: in(pending), Needs: all(codeOpen, code), To: approved},
				{On: ExpireKey, From: in(approved), Needs: all(keyUndelivered, overdue), To: disabled,
					Doc: "the machine must register again"},

				{On: Announce, From: in(none), Needs: all(untombstoned, sameMachine, admitted), To: awaiting},
				{On: Announce, From: in(awaiting), Needs: all(sameMachine), Stay: true, Doc: "sysinfo is refreshed"},
				{On: Announce, From: in(pending, approved, settingUp), Needs: all(sameMachine), Stay: true,
					Doc: "updates only last_seen"},
				{On: Announce, From: in(disabled), Needs: all(untombstoned, sameMachine), Stay: true,
					Doc: "updates only last_seen"},
				{On: Survey, From: in(awaiting), Needs: all(session), Stay: true, Doc: "records the disks"},

				{On: ApproveSetup, From: in(awaiting), Needs: all(sessionAlive, surveyed, layout, planSeen, confirmed), To: settingUp,
					Doc: "the only way to start a setup; begins a new attempt"},
				{On: Take, From: in(settingUp), Needs: all(bundleReady, attempt, session), Stay: true,
					Doc: "once per attempt"},
				{On: SetupComplete, From: in(settingUp), Needs: all(bundleTaken, attempt, proof), To: approved},
				{On: SetupComplete, From: in(approved), Needs: all(attempt, proof), Already: true},
				{On: Refresh, From: in(settingUp), Needs: all(bundleTaken, attempt), To: approved,
					Doc: "the key proves success if the completion report was lost"},
				{On: Refresh, From: in(approved), Needs: all(keyLive), Stay: true, Doc: "inventory is refreshed"},
				{On: SetupFailed, From: in(settingUp), Needs: all(attempt), To: awaiting},
				{On: SetupFailed, From: in(awaiting), Needs: all(attempt), Already: true},
				{On: Void, From: in(settingUp), When: all(otherSession), Needs: all(mayVoid), To: awaiting},
				{On: Void, From: in(settingUp), When: all(not(otherSession)), Needs: all(sessionOver, bundleReady), To: awaiting,
					Doc: "an approval is valid for one connection only"},
				{On: Expire, From: in(settingUp), Needs: all(overdue), To: awaiting},
				{On: CancelSetup, From: in(settingUp), To: awaiting},
				{On: CancelSetup, From: in(awaiting), Already: true},

				{On: Disable, From: in(pending, approved), To: disabled},
				{On: Disable, From: in(disabled), Already: true},
				{On: FactoryReset, From: in(approved, disabled),
					Needs: all(untombstoned, nothingPlaced, noReservation, noMove, unclaimed, acknowledged, hasEnrollmentImage), To: awaiting},
				{On: Delete, From: in(pending, awaiting, disabled), Needs: all(nothingPlaced, unclaimed), To: none},
				{On: Delete, From: in(none), Already: true},
				{On: ExpireRegistration, From: in(pending, awaiting), Needs: all(overdue, neverJoined), To: none},
				{On: Expunge, From: in(pending, approved, disabled), To: disabled},
				{On: DecommissionNode, From: in(pending, approved, disabled), To: disabled,
					Doc: "it may register again, as a new node"},
			}...)),
		defineCode(), defineCredential(), defineBundle(), definePermit(), definePinnedImage(), defineTombstone(), definePast(),
	}
}

func defineCode() *lifecycle {
	type R = row[Code]
	return define("approval code", "the six-character code that an operator enters to approve a pending machine", perMachine,
		func(s *State, _ int) *Code { return &s.Code },
		[]stateDef[Code]{
			{State: NoCode, Doc: "no code; the machine must register again to get one"},
			{State: CodeOpen, Doc: "displayed on the machine",
				End: &stateExit[Code]{After: CodeDeadline, Raises: ExpireCode, LeadsTo: NoCode, OperatorExit: Disable}},
		},
		[]R{
			{On: Register, From: in(NoCode, CodeOpen), When: all(not(autoApproved)), To: CodeOpen,
				Doc: "invalidates any earlier code"},
			{On: Register, From: in(NoCode, CodeOpen), When: all(autoApproved), To: NoCode, Doc: "no code is needed"},
			{On: Redeem, From: in(NoCode, CodeOpen), To: NoCode},
			{On: TakeOver, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Supersede, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Approve, From: in(CodeOpen), To: NoCode, Doc: "single use"},
			{On: ExpireCode, From: in(CodeOpen), Needs: all(overdue), To: NoCode},
			{On: Disable, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Delete, From: in(NoCode, CodeOpen), To: NoCode},
			{On: ExpireRegistration, From: in(NoCode, CodeOpen), To: NoCode},
			{On: Expunge, From: in(NoCode, CodeOpen), To: NoCode},
			{On: DecommissionNode, From: in(NoCode, CodeOpen), To: NoCode},
		})
}

func defineCredential() *lifecycle {
	type R = row[Credential]
	return define("credential", "the agent key that is bound to the machine, with its ticket keys", perMachine,
		func(s *State, _ int) *Credential { return &s.Credential },
		[]stateDef[Credential]{
			{State: NoCredential, Doc: "no key"},
			{State: Reserved, Doc: "has an ID; the secret is generated when the booter fetches the credential bundle",
				End: &stateExit[Credential]{
					After: api.SetupDeadline, Raises: Expire, LeadsTo: NoCredential, OperatorExit: CancelSetup}},
			{State: Undelivered, Doc: "has an ID; the secret is generated when the machine polls for it",
				End: &stateExit[Credential]{
					After: CodeDeadline, Raises: ExpireKey, LeadsTo: NoCredential, OperatorExit: Disable}},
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

func defineBundle() *lifecycle {
	type R = row[Bundle]
	return define("bundle", "the configuration and secrets that an approved setup delivers to the machine", perMachine,
		func(s *State, _ int) *Bundle { return &s.Bundle },
		[]stateDef[Bundle]{
			{State: NoBundle, Doc: "no setup is approved"},
			{State: BundleReady, Doc: "the booter may fetch it once", End: &stateExit[Bundle]{
				After: api.SetupDeadline, Raises: Expire, LeadsTo: NoBundle, OperatorExit: CancelSetup}},
			{State: BundleTaken, Doc: "the booter has fetched it; the install may be running", End: &stateExit[Bundle]{
				After: api.SetupDeadline, Raises: Expire, LeadsTo: NoBundle, OperatorExit: CancelSetup}},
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

func definePermit() *lifecycle {
	type R = row[api.SetupPermit]
	const write, reboot, unasked = api.PermitWrite, api.PermitReboot, api.PermitUnasked
	anyState := in(NoPermit, write, reboot, unasked)
	return define("permit", "the steps that cannot be undone which a setup has been allowed to take", perMachine,
		func(s *State, _ int) *api.SetupPermit { return &s.Permit },
		[]stateDef[api.SetupPermit]{
			{State: NoPermit, Doc: "no setup has begun; the disks are unchanged"},
			{State: write, Doc: "the machine may write to the approved disks"},
			{State: reboot, Doc: "the machine has written its disks, and may reboot"},
			{State: unasked, Doc: "the setup was handed to a machine that cannot ask, and cannot be stopped"},
		},
		[]R{
			{On: Take, From: in(NoPermit), When: all(asks), Stay: true},
			{On: Take, From: in(NoPermit), When: all(not(asks)), To: unasked},
			{On: PermitWrite, From: in(NoPermit), Needs: all(bundleTaken, attempt), To: write},
			{On: PermitWrite, From: in(write, reboot), Needs: all(attempt), Already: true},
			{On: PermitReboot, From: in(write), Needs: all(attempt), To: reboot},
			{On: PermitReboot, From: in(reboot), Needs: all(attempt), Already: true},
			{On: SetupComplete, From: anyState, To: NoPermit},
			{On: Refresh, From: anyState, To: NoPermit},
			{On: SetupFailed, From: anyState, To: NoPermit},
			{On: Void, From: anyState, To: NoPermit},
			{On: Expire, From: anyState, To: NoPermit},
			{On: CancelSetup, From: anyState, To: NoPermit},
		})
}

func definePinnedImage() *lifecycle {
	type R = row[Image]
	anyState := in(NoImage, Assigned)
	return define("pinned image", "the image that the machine will boot once it is set up", perMachine,
		func(s *State, _ int) *Image { return &s.Image },
		[]stateDef[Image]{
			{State: NoImage, Doc: "no image; completing setup enrolls no boot record"},
			{State: Assigned, Doc: "the policy's enrollment image at the time of approval"},
		},
		[]R{
			{On: ApproveSetup, From: in(NoImage), When: all(hasEnrollmentImage), To: Assigned},
			{On: ApproveSetup, From: in(NoImage), When: all(not(hasEnrollmentImage)), Stay: true},
			{On: SetupFailed, From: anyState, To: NoImage},
			{On: Void, From: anyState, To: NoImage},
			{On: Expire, From: anyState, To: NoImage},
			{On: CancelSetup, From: anyState, To: NoImage},
			{On: FactoryReset, From: anyState, To: NoImage},
			{On: Delete, From: anyState, To: NoImage},
			{On: Expunge, From: anyState, To: NoImage},
			{On: Supersede, From: anyState, To: NoImage},
			{On: DecommissionNode, From: anyState, To: NoImage},
		})
}

func defineTombstone() *lifecycle {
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

func definePast() *lifecycle {
	type R = row[Past]
	anyState := in(NoPast, WasDisabled)
	return define("past", "whether a machine is eligible for auto-approval", perMachine,
		func(s *State, _ int) *Past { return &s.Past },
		[]stateDef[Past]{
			{State: NoPast, Doc: "an open window may approve it"},
			{State: WasDisabled, Doc: "previously disabled; rejoining requires an operator's approval"},
		},
		[]R{
			{On: Disable, From: anyState, To: WasDisabled},
			{On: ExpireKey, From: in(NoPast), To: WasDisabled},
			{On: Expunge, From: anyState, To: WasDisabled},
			{On: DecommissionNode, From: anyState, To: WasDisabled},
			{On: Supersede, From: anyState, To: WasDisabled},
			{On: TakeOver, From: anyState, To: NoPast, Doc: "authorized by an operator"},
			{On: Approve, From: anyState, To: NoPast, Doc: "authorized by an operator"},
			{On: Redeem, From: anyState, To: NoPast, Doc: "authorized by an operator"},
			{On: ApproveSetup, From: anyState, To: NoPast, Doc: "authorized by an operator"},
			{On: Delete, From: anyState, To: NoPast},
		})
}
