package api

import "slices"

// MaxOrderReports limits LinkPoll.Orders. A node has one order at a time, but may still report on earlier ones.
const MaxOrderReports = 4

// An OrderStage is what an Order asks of a node. A turn in a rollout consists of these orders, in this
// sequence. Only a patch has OrderInstall and OrderVerify.
type OrderStage string

const (
	// OrderPrepare precedes the drain, and changes no package and no service. For a patch, it selects the
	// updates and downloads them. It ends with a TurnCheck.
	OrderPrepare OrderStage = "prepare"
	// OrderInstall installs the updates on the drained node, and then applies the node's declaration.
	OrderInstall OrderStage = "install"
	// OrderReboot repeats the check, and reboots the drained node.
	// It has a result only if it fails; a new boot ID completes it.
	OrderReboot OrderStage = "reboot"
	// OrderVerify confirms after a reboot that the updates are in effect.
	OrderVerify OrderStage = "verify"
)

// Disrupts reports whether the stage cannot be undone. Such a stage needs a drained node, and the agent
// must get LinkService.LinkPermission immediately before it runs the package manager or reboots.
func (s OrderStage) Disrupts() bool { return s == OrderInstall || s == OrderReboot }

// Command returns the kind under which an order of this stage is listed among a node's commands.
func (s OrderStage) Command() CommandKind {
	switch s {
	case OrderInstall:
		return CommandPatchDrained
	case OrderReboot:
		return CommandRebootDrained
	}
	return CommandPatch
}

// An Order tells an agent to carry out one stage of a patch, a reboot or an image upgrade. It stands for as
// long as LinkResponse.Orders lists it. It names no program, option or package source, and carrying it out
// twice has no further effect.
type Order struct {
	ID      string     `json:"id"`
	Rollout string     `json:"rollout_id"`
	Stage   OrderStage `json:"stage"`
	// Image is the image that the node will boot, or zero if the rollout has chosen none.
	Image ImageRef `json:"image,omitzero"`
	// Roots has the root file systems of the image that the node will boot, also if it keeps its image.
	Roots []RootArchive `json:"roots,omitempty"`
	// Remove names the leftovers that the node removes after its permission. Accepted names the faults that do
	// not fail its check; see TurnCheck.Unmet.
	Remove   Leftovers `json:"remove,omitzero"`
	Accepted []string  `json:"accepted,omitempty"`

	// Patches is set if the node's turn installs package updates. The remaining fields are zero otherwise.
	Patches bool `json:"patches,omitempty"`
	Patch
	// Repair lets OrderPrepare succeed on a node where an earlier run of dpkg was interrupted, so
	// that OrderInstall can complete that run.
	Repair bool `json:"repair,omitempty"`
	// Sources identifies a set of package sources; see OrderResult.Sources. Versions holds, by package
	// name, the versions that the rollout has chosen for all nodes with those sources. If the node
	// has selected a package for an update, it installs the version given here. An entry for any
	// other package has no effect.
	Sources  string            `json:"sources,omitempty"`
	Versions map[string]string `json:"versions,omitempty"`
}

// Validate returns a CodeInvalid problem unless o is well-formed.
func (o Order) Validate() error {
	stages := []OrderStage{OrderPrepare, OrderReboot}
	if o.Patches {
		stages = append(stages, OrderInstall, OrderVerify)
	}
	if err := OneOf("stage", o.Stage, stages); err != nil {
		return err
	}
	if err := validateVersions(o.Versions); err != nil {
		return err
	}
	return o.Patch.Validate()
}

// An OrderPhase is how far a node has come with an Order.
type OrderPhase string

const (
	OrderAccepted OrderPhase = "accepted" // it has done nothing that cannot be undone
	OrderBegun    OrderPhase = "begun"    // it has the permission, so the order can no longer be stopped
	OrderFinished OrderPhase = "finished" // it has a result
)

// An OrderReport is the state of an Order on its node. The agent repeats it in every poll, until the order
// has ended there and is no longer listed.
type OrderReport struct {
	ID    string     `json:"id"`
	Phase OrderPhase `json:"phase"`
	// WaitsFor names what holds the order up, such as the holder of a lock, or is empty. It completes the
	// sentence "The node waits for".
	WaitsFor string `json:"waits_for,omitempty"`
	// Result is set in OrderFinished.
	Result *OrderResult `json:"result,omitempty"`
}

// ReportOn returns the poll's report on the order with the given ID, or nil if it has none.
func (p LinkPoll) ReportOn(orderID string) *OrderReport {
	if i := slices.IndexFunc(p.Orders, func(r OrderReport) bool { return r.ID == orderID }); i >= 0 {
		return &p.Orders[i]
	}
	return nil
}

// An OrderResult is the outcome of an Order.
type OrderResult struct {
	// Error is why the stage failed, with the remedy. Unsupported is set as well if the node cannot
	// take such a turn at all.
	Error       string `json:"error,omitempty"`
	Unsupported bool   `json:"unsupported,omitempty"`
	// NeedsTurn is set in the result of OrderPrepare if the rollout has work to do on the node:
	// something to install or repair, or a reason to reboot.
	NeedsTurn bool `json:"needs_turn,omitempty"`
	// Check is set for OrderPrepare and OrderReboot. If it has an unmet requirement, Error is set too.
	Check TurnCheck `json:"check,omitzero"`

	// The remaining fields concern only patches.

	// Sources identifies the node's release, architecture and package sources. Nodes with the same
	// Sources get the same package versions.
	Sources string `json:"sources,omitempty"`
	// Versions maps each package that is selected for an update to its new version. It is too large for a
	// poll, so the agent first sends it as PatchVersions. Updates is the number of those packages.
	Versions map[string]string `json:"-"`
	Updates  int               `json:"updates,omitempty"`
	// Skipped names the packages that were selected but are not updated, with the reasons.
	Skipped string `json:"skipped,omitempty"`
	// Reboot is set in the result of OrderInstall, to the reason why the node needs a reboot. It is
	// set even if Patch.NoReboot skips that reboot.
	Reboot string `json:"reboot,omitempty"`
}

// A PermissionRequest asks whether the node may take the step of an Order that cannot be undone.
type PermissionRequest struct {
	Order string `json:"order_id"`
	// BootID and CurrentGeneration are as in LinkPoll.
	BootID            string `json:"boot_id"`
	CurrentGeneration int64  `json:"holds"`
}

// A Permission answers a PermissionRequest. Granting it is what marks the order as begun, and a repeated
// request is then granted too. Without it, the agent drops the order until a poll lists it again.
type Permission struct {
	Granted bool `json:"granted"`
}

// A NodeOrder identifies the latest Order that a rollout has given to a node.
type NodeOrder struct {
	ID string `json:"id"`
	// Stage is empty once the rollout no longer wants the order.
	Stage OrderStage `json:"stage,omitempty"`
}

// Order returns the order that rollout r has for its node n. It leaves Order.Versions empty.
func (r Rollout) Order(n RolloutNode) Order {
	o := Order{ID: n.Order.ID, Rollout: r.ID, Stage: n.Order.Stage, Image: n.Image, Remove: n.Remove, Accepted: n.GivenUp}
	if r.Patches(n) {
		o.Patches, o.Patch, o.Sources = true, *r.Patch, n.Patch.Sources
		o.Repair = !r.ResumedAt.IsZero() // an operator has resumed the rollout
	}
	return o
}
