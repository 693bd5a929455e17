package planner

// A lineKind says what a line of the plan's report is about, such as a placement that has been removed.
// Its value is the format of the line's text, so no two kinds may have the same wording. To find the cause
// of a message, find its text in this file, and then search for the constant beside it.
//
// go vet cannot check these formats, so TestKindsGetTheirArguments does. Every constant needs its type.
type lineKind string

// Nodes, modules and dependencies.
const (
	addressChangeDamped        lineKind = "node %s keeps address %s for now: it last changed less than %v ago"
	addressStillTaken          lineKind = "node %s does not get address %s yet: %s still has it in the blueprint"
	addressChanged             lineKind = "node %s now has address %s"
	moduleBelowMinimum         lineKind = "%s is below its minimum: %d available, %d required"
	addressDisputed            lineKind = "node %s uses address %s: %s"
	removalRefusedForDependent lineKind = "cannot remove module %s: %s depends on it; remove that module first"
	removalAwaitsDependent     lineKind = "module %s is not removed yet: version %d of %s depends on it and is not fully replaced"
	dependencyCycleFound       lineKind = "module %s is left unchanged: it has a dependency cycle through %s"
	dependencyNotDesired       lineKind = "cannot place %s: it depends on %s, which is not a desired module"
	dependencyStopped          lineKind = "%s is pending: it depends on %s, and %s is stopped until %s is resumed"
	dependencyNotUp            lineKind = "%s is pending: it depends on %s, which is not up yet"
	declarationReissued        lineKind = "node %s gets its declaration again: generation %d has superseded the blueprint's generation %d"
	invalidModulesWithheld     lineKind = "node %s does not get %s: its declaration would be invalid: %s"
	previousDeclarationKept    lineKind = "node %s keeps its previous declaration: the new one is invalid: %s"
	passLimitReached           lineKind = "the plan ends at its limit of passes (%d), and the next one continues from it"
	versionRefused             lineKind = "module %s version %d: %s"
	versionInvalidEverywhere   lineKind = "module %s version %d produced an invalid declaration on every node tried; it is not placed or rolled out"
	nodeListedTwice            lineKind = "node %s appears twice in the database; ignoring the second"
	nodeDropped                lineKind = "node %s is decommissioned and dropped from the blueprint"
	nodeOnlyInBlueprint        lineKind = "node %s is in the blueprint but not in the database; leaving it unchanged"
	nodeAdded                  lineKind = "node %s is added (%s)"
	nodeRemovalCanceled        lineKind = "node %s is %s: its removal was canceled"
	nodeStateAdopted           lineKind = "node %s is already %s in the database"
)

// Data, and handing it over.
const (
	dataProtectedAsItStays      lineKind = "the data of %s on %s is protected again: it no longer has to leave"
	dataProtectedByOtherVersion lineKind = "the data of %s on %s is protected again: another version is desired"
	dataNeedsRelease            lineKind = "%s on %s needs an operator: %s"
	dataProtectedAsPathStays    lineKind = "the data of %s on %s is protected again: its path no longer changes"
	dataFoundAgain              lineKind = "%s finds the data that it left on %s"
	leftDataGone                lineKind = "the data that %s left on %s is no longer in the fleet"
	fenceNeeded                 lineKind = "%s" // the text is that of a startWait
	noLongerAwaited             lineKind = "%s on %s is no longer waited for: %s"
	forgettingAdvanced          lineKind = "%s %s" // see the callers of setForget
	forgettingWaits             lineKind = "%s is not forgotten yet: %s"
	evacuationAdvanced          lineKind = "%s on %s %s"
	evacuationUndoWaits         lineKind = "the evacuation of %s on %s is not undone yet%s"
	evacuationEnded             lineKind = "the evacuation of %s on %s is %s"
	departureWaits              lineKind = "%s cannot leave %s yet: %s"
)

// DNS.
const (
	dnsChangesCollected        lineKind = "changes to DNS are collected: with %s, the records change at most every %v"
	publishedInDNS             lineKind = "%s on %s is published in DNS"
	withdrawnFromDNS           lineKind = "%s on %s is withdrawn from DNS for a %s"
	leavesDNS                  lineKind = "%s on %s leaves DNS%s"
	outOfDNSButCached          lineKind = "%s on %s is out of DNS; clients may have it cached for %v"
	keptOutOfDNS               lineKind = "%s on %s stays out of DNS for now: %s"
	keptInDNS                  lineKind = "%s on %s stays in DNS until another placement of %s is confirmed healthy"
	dnsStateUpdated            lineKind = "the state of the DNS records is updated"
	dnsConfirmationGivenUp     lineKind = "no longer waiting for %s to drop %s from DNS; clients there may see errors"
	withdrawalCanceled         lineKind = "the %s of %s on %s is canceled or delayed"
	dnsRecordsKeptAfterRestore lineKind = "the DNS servers keep their records from before the restore until no connected node is held; " +
		"see muster admin recovery show"
	versionRaisedAfterRestore lineKind = "%s gets a version above those that the restore has lost"
)

// Drains, and the removal of nodes and disks.
const (
	drainWaits                lineKind = "node %s is not drained yet: %s"
	drainWillWait             lineKind = "the %s of node %s will wait: %s"
	drainCompleted            lineKind = "node %s is drained: only host configuration is running"
	stopWaits                 lineKind = "%s on %s cannot be stopped yet: %s"
	nodeRemovalWaits          lineKind = "node %s cannot be removed yet: %s"
	nodeRemovalWillWait       lineKind = "the removal of node %s will wait: %s"
	emptyNodeDecommissioned   lineKind = "node %s is decommissioned: it has no placements"
	diskRemovalEnded          lineKind = "disk %s of %s %s"
	diskRemovalStarted        lineKind = "disk %s of %s is being removed (%s)%s"
	diskRemovalWaits          lineKind = "disk %s of %s cannot be removed yet: %s"
	diskRemovalWillWait       lineKind = "the removal of disk %s of %s will wait: %s"
	diskVacated               lineKind = "no placement on %s uses disk %s any more"
	diskDecommissionWaits     lineKind = "disk %s of %s is not decommissioned yet: %s"
	diskInUseAfterFailedApply lineKind = "disk %s of %s is not decommissioned yet: the agent still uses it, and its last apply failed"
	diskStillInUse            lineKind = "disk %s of %s is not decommissioned yet: the agent still uses it"
	diskReleasedByAgent       lineKind = "disk %s of %s can be decommissioned: the agent no longer uses it"
	transientMoveLacksSpace   lineKind = "cannot move %s off transient disk %s of %s: no other disk on the node has enough space"
	diskInOwnDeclaration      lineKind = "disk %s of %s cannot be removed yet: the node's own declaration has it as %s"
	ownDiskExpunged           lineKind = "disk %s is expunged, so node %s does not get its own %s"
)

// Guests and their migrations.
const (
	guestRunsOnNode    lineKind = "%s is running on %s"
	guestDropped       lineKind = "guest %s is dropped from the blueprint"
	guestRetired       lineKind = "guest %s is retired: %s"
	guestLostWithDisks lineKind = "%s was lost %s, and so were its local disks; to start an empty guest in its place, " +
		"lower the module's replicas and raise them again, or run \"muster module rm %s --wait\" and add the module again"
	lostGuestNotReplaced    lineKind = "guest %s is not replaced: it was lost %s"
	surplusGuestWaits       lineKind = "%s is surplus but cannot be removed yet: %s"
	newGuestAwaitsPrevious  lineKind = "a new %s is pending: the previous one may still be running"
	guestPending            lineKind = "%s is pending: %s"
	guestImageInUse         lineKind = "%s is not created: %s uses its Ceph image %s; include {{ placement.name }} in the image's name"
	guestsMissing           lineKind = "%s has %d/%d guests; %s"
	guestScheduled          lineKind = "%s is scheduled on %s: one of %s%s"
	guestRestartWaits       lineKind = "%s cannot restart on another node yet: %s"
	guestRestartLacksNode   lineKind = "%s cannot restart on another node; %s"
	guestScheduledStopped   lineKind = "%s is scheduled on %s, and stays stopped"
	guestRestartedElsewhere lineKind = "%s restarts on %s: it has stopped on its previous node, and left no data there"
	guestNeedNotLeave       lineKind = "%s no longer has to leave %s"
	stoppedGuestCannotLeave lineKind = "%s must leave %s (%s) but %s, and only a running guest takes its local disks along; " +
		"start it with muster module start %[1]s"
	downGuestCannotLeave lineKind = "%s must leave %s (%s) but is not running, and only a running guest takes its local disks along; " +
		"see why with muster module explain %[1]s, or expunge to discard its data"
	guestMovedAfterBackup      lineKind = "%s stays on %s, where it moved after the database's backup"
	migrationWaits             lineKind = "%s must leave %s (%s) but cannot be migrated yet: %s"
	migrationRetryPaused       lineKind = "%s stays on %s: attempt %d to migrate it failed, and is repeated after %v: %s"
	migrationLacksNode         lineKind = "%s must leave %s (%s) but cannot be migrated; %s%s"
	migrationStarted           lineKind = "%s is migrated live from %s to %s: %s"
	migrationAwaitsRecovery    lineKind = "the migration of %s cannot go on: %s says that it has the guest; see muster admin recovery show"
	migrationAwaitsDeclaration lineKind = "the migration of %s cannot go on: the declaration of %s cannot be changed"
	migrationAdvanced          lineKind = "%s%s" // see migrationAttempt.describe
	migrationUnderWay          lineKind = "%v"   // see migrationAttempt.describe; "%s" would equal fenceNeeded
	migrationCopyStalled       lineKind = "%s and has stalled: %s"
	migrationNodeSilent        lineKind = "%s and has stalled: %s has not answered for %v, and the guest may be paused; " +
		"repair that node, or expunge and fence it"
)

// The overlay network.
const (
	overlayNotJoined       lineKind = "node %s does not join the overlay: it is %s"
	overlayFull            lineKind = "cannot give %s an overlay address: %s is full; remove module %s, and add it with a larger network"
	overlayAddressAssigned lineKind = "node %s gets overlay address %s"
	overlayAwaitsNewKey    lineKind = "node %s is not an overlay peer until its agent reports a new key"
	overlayKeyRejected     lineKind = "the overlay key of %s is rejected: it belongs to %s; enroll the node again to replace it"
	overlayKeyChangeDamped lineKind = "node %s keeps its overlay key for now: it last changed less than %v ago"
	overlayLeft            lineKind = "node %s leaves the overlay"
	overlayJoined          lineKind = "node %s joins the overlay as %s"
	overlayKeyChanged      lineKind = "node %s has a new overlay key"
	overlayEndpointChanged lineKind = "the overlay reaches %s at %s"
)

// Modules that run on each node, on each disk, or on pinned nodes.
const (
	moduleRemovalWaits       lineKind = "module %s is not removed yet: %s"
	placementRemovalWaits    lineKind = "%s is not removed from %s yet: %s"
	returnLacksPorts         lineKind = "%s cannot return to its data on %s: the node is out of free ports"
	returnedToData           lineKind = "%s returns to %s, where its data is"
	moduleFitsNowhere        lineKind = "cannot place %s: %s"
	failingDiskSkipped       lineKind = "%s is not placed on disk %s of %s: the disk is failing"
	pendingOnDetachedDisk    lineKind = "%s is pending on disk %s of %s: the disk is not attached"
	mismatchAwaitsConnection lineKind = "%s on %s no longer matches the labels, but cannot be removed yet: its node is disconnected"
	mismatchRemovalWaits     lineKind = "%s on %s no longer matches the labels, but cannot be removed yet: %s"
	evacuationExceedsCopies  lineKind = "%s on %s cannot start for its evacuation, because %s must not run more than %s; " +
		"restore its earlier replicas or pins until %s is up, and then repeat the change"
	pendingOnNode           lineKind = "%s is pending on %s: %s"
	placementStarting       lineKind = "%s is starting on %s"
	takenDiskSkipped        lineKind = "%s is not placed on disk %s of %s: the disk is taken by %s"
	pendingOnIneligibleNode lineKind = "%s is pending on %s: its node is %s"
	pendingOnDisk           lineKind = "%s is pending on disk %s of %s: %s"
	pendingWithoutData      lineKind = "%s is pending on %s: it would start without the data of %s on %s"
	nodeRejectsModule       lineKind = "cannot place %s on %s: node is %s"
	reservedByRule          lineKind = "%s is reserved on %s: %s runs %s"
	scheduledByRule         lineKind = "%s is scheduled on %s: %s runs %s%s"
	serviceEntryWaits       lineKind = "node %s is not in service yet: %s"
	nodeBackInService       lineKind = "node %s is back in service"
	undrainedForHandover    lineKind = "node %s is no longer drained: its placements must run to hand over their data"
	nodeEnteredService      lineKind = "node %s is in service: all base modules are up"
	pinnedNodeUnknown       lineKind = "%s is pinned to node %s, which is not in the fleet"
	unpinnedRemovalWaits    lineKind = "%s is no longer pinned to %s, but cannot be removed yet: %s"
	pinnedNodeRejectsModule lineKind = "cannot place %s on its pinned node %s: node is %s"
)

// Replicas.
const (
	noLongerReplacement        lineKind = "%s on %s is no longer a replacement: %s"
	moveCanceled               lineKind = "%s stays on %s: its move is canceled"
	staysForSpread             lineKind = "%s stays on %s during its reboot: a move would weaken its spread over %s"
	willStopForSpread          lineKind = "%s stops during the %s, because a move would weaken its spread over %s"
	replicasMissing            lineKind = "%s has %d/%d replicas%s; %s"
	stopsInPlaceForDrain       lineKind = "%s stays on %s and stops for the drain, because no other node can take it; %s"
	willStopInPlace            lineKind = "%s stops during the %s, because no other node has room"
	moveLacksNode              lineKind = "%s must leave %s (%s) but cannot be moved; %s"
	replicaReserved            lineKind = "%s is reserved on %s: %s"
	replicaScheduled           lineKind = "%s is scheduled on %s: %s"
	staysUntilReplacementUp    lineKind = "%s stays on %s until %s is up on %s: %s"
	movesToExistingReplacement lineKind = "%s on %s is moving to %s, where its replacement %s already exists"
	copySourceCordoned         lineKind = "%s is pending on %s: no replica is up to copy from, and one was stopped on %s: uncordon that node first"
	updateAwaitsApproval       lineKind = "%s on %s stays at version %d: its node's registration is not approved"
	updateAwaitsScaleDown      lineKind = "%s on %s stays at version %d until surplus replicas are removed"
	updateAwaitsReplaced       lineKind = "%s on %s stays at version %d until the replica it replaces is removed"
	updateWaits                lineKind = "%s on %s stays at version %d: %s"
	updateLacksReplacement     lineKind = "%s on %s stays at version %d: cannot place its replacement; %s"
	surplusAwaitsDeclaration   lineKind = "%s on %s is surplus but cannot be removed yet: its node's declaration cannot be changed"
	surplusRemovalWaits        lineKind = "%s on %s is surplus but cannot be removed yet: %s"
	lostSpreadRepairable       lineKind = "%s has lost its spread: %s"
	lostSpreadLacksNode        lineKind = "%s has lost its spread: %s, where no node can take one now"
)

// Starting, stopping and verifying placements.
const (
	placementFlapping        lineKind = "%s on %s is flapping: %s"
	phaseEntered             lineKind = "%s on %s is %s"
	placementOverdue         lineKind = "%s on %s is overdue: it is still %s after %v"
	overdueNeedsOperator     lineKind = "%s on %s is past its deadline and still %s: %s%s"
	restartNotNeeded         lineKind = "%s on %s needs no restart: it has been stopped"
	restartWaits             lineKind = "%s on %s cannot be restarted yet: %s"
	runtimeRestartWaits      lineKind = "Docker on %s has lost its firewall rules, and cannot be restarted yet: %s"
	runtimeRestarted         lineKind = "Docker on %s is restarted with its containers: it has lost its firewall rules"
	restartedByOperator      lineKind = "%s on %s is restarted: an operator asked for it"
	transitionUndeclared     lineKind = "%s on %s: undeclared transition %s from run state %q; this is a bug in muster"
	notUpYet                 lineKind = "%s on %s is not up yet: %s"
	notAvailable             lineKind = "%s on %s is not available: %s"
	placementCleanedUp       lineKind = "%s on %s is cleaned up and dropped from the blueprint"
	placementUp              lineKind = "%s on %s is up"
	firstRetired             lineKind = "%s on %s may no longer start without data"
	endWaits                 lineKind = "%s %s %s: %s"
	endStillReported         lineKind = "%s %s %s: the agent still reports it%s"
	endConfirmed             lineKind = "%s %s %s"
	removedWithNode          lineKind = "%s on %s is removed: its node has left the fleet"
	lostNodeDecommissioned   lineKind = "node %s is %s and decommissioned: it gets no more declarations"
	placementLost            lineKind = "%s on %s is lost %s"
	restartedOnOtherDisk     lineKind = "%s on %s is restarted on disk %s: %s"
	stoppedOnRequest         lineKind = "%s on %s is stopped: an operator asked for it; its capacity stays reserved"
	placementHeldBack        lineKind = "%s on %s is held back: %s"
	stoppedForDrain          lineKind = "%s on %s is stopped for the drain; its capacity stays reserved"
	placementRemoved         lineKind = "%s on %s is removed: %s"
	stopCheckWithdrawn       lineKind = "%s on %s is no longer asked whether it may stop"
	stopCheckRequested       lineKind = "%s on %s is asked whether it may stop"
	deletedLabelKept         lineKind = "%s on %s keeps the last value of label %s, which was deleted"
	inputsWait               lineKind = "%s on %s waits for %s: %s"
	inputsUpdated            lineKind = "%s on %s gets %s"
	inputsRecorded           lineKind = "%s on %s keeps running, and its record of its inputs is updated"
	startsUnasked            lineKind = "%s on %s now starts after a boot without asking the control plane"
	accessReturned           lineKind = "%s on %s is selected again, and grants its access again"
	revokedAhead             lineKind = "%s on %s loses revoked access ahead of its update"
	unverifiedWhilePaused    lineKind = "%s on %s is not verified while its node's configuration is paused"
	unverifiedWhileHeld      lineKind = "%s on %s is not verified while its node is held"
	unverifiedWhileLocked    lineKind = "%s on %s is not verified while its disk is locked"
	verificationAwaitsCalm   lineKind = "%s on %s is not verified yet: %s"
	startingAfterReconnect   lineKind = "%s on %s is starting: its node is reachable again"
	placementVerified        lineKind = "%s on %s is verified"
	verificationStarted      lineKind = "%s on %s is healthy; verifying it for %v"
	verifiedAfterPeriod      lineKind = "%s on %s is verified: it stayed healthy for %v"
	verificationAwaitsPeriod lineKind = "%s on %s is not verified yet: it must stay healthy for %v"
)

// Rollouts of modules.
const (
	resourceKeptByAgent       lineKind = "%s on %s: %s"
	failureCountsAgain        lineKind = "a failure of %s on %s counts again: its node has recovered"
	removalReverted           lineKind = "%s stays on %s: its node reverted the removal"
	returnedAfterRevert       lineKind = "%s on %s returns to version %d: its node reverted the change"
	staysDespiteRevert        lineKind = "%s stays on %s although its node reverted the change: it has worked there"
	revertedVersionNeedsRetry lineKind = "%s on %s lacks version %d: %s"
	reapplyWaits              lineKind = "%s on %s cannot be applied again yet: %s"
	reappliedAfterRevert      lineKind = "%s on %s is applied again: its node had reverted the change"
	removedKeysStayRemoved    lineKind = "%s on %s is left without the SSH keys that version %d removed"
	rolloutStateChanged       lineKind = "%s is %s%s"
	moduleNoLongerDesired     lineKind = "module %s is no longer desired"
	rollbackStarted           lineKind = "%s is rolling back to version %d"
	rolloutStateInherited     lineKind = "%s is %s, like the rollout that it supersedes"
	rolloutDropped            lineKind = "%s has nothing left to change or to undo"
	placementUnlisted         lineKind = "%s on %s leaves the lists of its clients"
	placementRelisted         lineKind = "%s on %s returns to the lists of its clients"
	clientHoldsStop           lineKind = "%s on %s cannot stop, because %s knows no other live address, and %s"
	rolloutStarted            lineKind = "%s starts"
	failedOnFailingNode       lineKind = "%s on %s failed, but its node was failing before: %s"
	failedAsBefore            lineKind = "%s on %s failed, but was not working before the rollout either: %s"
	reappliedAfterResume      lineKind = "%s on %s is applied again: its rollout was resumed"
	groupVerified             lineKind = "%s has finished with the group %s"
	groupEmpty                lineKind = "%s has nothing to change in the group %s"
	orderChanged              lineKind = "%s follows the module's new order"
	rolloutProgressed         lineKind = "%s is at %d of %d placements"
	moduleRolloutHalted       lineKind = "%s is halted: %s; %s"
	ruleChanged               lineKind = "version %d of %s now has the placement rule: %s"
	updatedWithoutRestart     lineKind = "%s on %s is updated to version %d (from %d) without a restart"
	updatedWhileStopped       lineKind = "%s on %s is updated to %s while it is stopped"
	nodeRejectsUpdate         lineKind = "cannot update %s on %s to %s: node is %s"
	placementUpdated          lineKind = "%s on %s is updated to version %d (from %d)"
	diskChanged               lineKind = "the durable disk of %s on %s is now %s; the files that it has written stay where they are"
)

// Rollouts of reboots, patches and nodes' own resources.
const (
	updatesConfirmed        lineKind = "node %s has confirmed its updates"
	imageUndoStarted        lineKind = "%s starts: it returns %s to the previous image"
	rebootStepChanged       lineKind = "node %s is %s in %s%s"
	rebootRolloutHalted     lineKind = "%s is halted: %s; %s run \"muster rollout resume %s\" or \"muster rollout undo %[4]s\""
	windowWaitChanged       lineKind = "%s: %s"
	healthAfterTurnChanged  lineKind = "node %s after %s: %s"
	nodeSkippedByPatch      lineKind = "the recurring patch left it alone, because %s"
	nodeDeferralChanged     lineKind = "node %s in %s: %s"
	orderUnderWay           lineKind = "node %s is %s"
	orderWaits              lineKind = "node %s cannot go on with %s: it waits for %s"
	drainingBeforePatch     lineKind = "node %s is draining before its updates; see muster machine explain %s"
	rebootAwaitsBootRecord  lineKind = "node %s cannot reboot yet: booter %s has not applied its boot record; see muster boot booter ls"
	rebootAwaitsBooter      lineKind = "node %s cannot reboot yet: %s"
	drainingBeforeReboot    lineKind = "node %s is draining before its reboot; see muster machine explain %s"
	rebootUnderWay          lineKind = "node %s has not returned from its reboot yet"
	unhealthyAfterTurn      lineKind = "node %s is not healthy after %s yet: %s"
	turnAwaitsVerification  lineKind = "node %s is waiting for %s to be verified"
	turnAwaitsHealthyPeriod lineKind = "node %s must stay healthy for %v after %s"
	turnAwaitsProbe         lineKind = "node %s has to confirm its health"
	earlierTurnUnfinished   lineKind = "node %s has not finished an earlier reboot or patch; see muster machine explain %s"
	turnWaits               lineKind = "node %s cannot %s yet: %s"
	ownRolloutProgressed    lineKind = "the %s %s"
	ownRolloutWaits         lineKind = "node %s is not verified yet: %s"
)
