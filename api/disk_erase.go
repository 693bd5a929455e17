package api

import (
	"context"
	"fmt"
	"strings"
	"time"
)

// ErasureService erases disks and certifies that they were erased.
type ErasureService interface {
	// PlanErasure returns the disk that an erasure would destroy, for a person to review. disk is
	// the serial number, WWN, path or ID of one of the node's disks. PlanErasure does not check
	// whether the disk may be erased; a dry run of EraseDisk does.
	PlanErasure(ctx context.Context, nodeID, disk string) (ErasurePlan, error)
	// EraseDisk approves a plan that PlanErasure returned. The node's agent erases the disk later.
	EraseDisk(ctx context.Context, nodeID string, r EraseDiskRequest) (Erasure, error)
	// PlanMachineErasure returns the disks of a node's machine, for a person to review. It fails if
	// the machine cannot be erased. Disks that are attached by USB are left out, unless usbDisks, a
	// list separated by commas, has their serial numbers, WWNs or paths.
	PlanMachineErasure(ctx context.Context, nodeID, usbDisks string) (MachineErasurePlan, error)
	// EraseMachine approves the erasure of a machine whose node has left the fleet or is being
	// removed. RemoveNode and ExpungeNode accept an EraseMachineRequest too, and then remove the
	// node and approve the erasure in one transaction.
	EraseMachine(ctx context.Context, nodeID string, r EraseMachineRequest) (NodeDetail, error)
	// Erasures returns one page of erasures, newest first.
	Erasures(ctx context.Context, f ErasureFilter) (Page[Erasure], error)
	// Erasure returns one erasure.
	Erasure(ctx context.Context, id string) (Erasure, error)
	// CancelErasure cancels an erasure that has not started. If the erasure is part of a
	// MachineErasure, the erasures of the machine's other disks are canceled too.
	CancelErasure(ctx context.Context, id string, r CancelErasureRequest) (Erasure, error)
	// ErasureCertificate returns the certificate of a verified erasure, signed by the fleet's CA.
	// Given a server UUID, it returns the certificates of that machine's disks, as one document.
	ErasureCertificate(ctx context.Context, id string) (ErasureCertificate, error)
}

// The operations of ErasureService.
var (
	OpPlanErasure = &Operation{
		Route: "GET /v1/nodes/{id}/erasure-plan", Actions: []Action{ActNodeRead},
		ID: "plan-erasure", Summary: "Show the disk that an erasure would destroy",
		Params: Params{
			"disk": `query:"disk" maxLength:"512" doc:"Serial number, WWN, path or ID of a disk of the node"`,
		},
	}
	OpEraseDisk = &Operation{
		Route: "POST /v1/nodes/{id}/erasures", Actions: []Action{ActErase}, DryRun: true,
		ID: "erase-disk", Summary: "Approve the erasure of a disk",
		Status: 201,
	}
	OpPlanMachineErasure = &Operation{
		Route: "GET /v1/nodes/{id}/machine-erasure-plan", Actions: []Action{ActNodeRead},
		ID: "plan-machine-erasure", Summary: "Show the disks that the erasure of a machine would destroy",
		Params: Params{
			"usbDisks": `query:"usb_disks" maxLength:"2048" doc:"Serial numbers, WWNs or paths of USB disks to include, separated by commas"`,
		},
	}
	OpEraseMachine = &Operation{
		Route: "POST /v1/nodes/{id}/machine-erasure", Actions: []Action{ActErase}, DryRun: true,
		ID: "erase-machine", Summary: "Approve the erasure of all disks of a machine whose node has left",
	}
	OpErasures = &Operation{
		Route: "GET /v1/erasures", Actions: []Action{ActNodeRead},
		ID: "list-erasures", Summary: "List erasures, newest first",
	}
	OpErasure = &Operation{
		Route: "GET /v1/erasures/{id}", Actions: []Action{ActNodeRead},
		ID: "get-erasure", Summary: "Get an erasure",
	}
	OpCancelErasure = &Operation{
		Route: "POST /v1/erasures/{id}/cancel", Actions: []Action{ActErase}, DryRun: true,
		ID: "cancel-erasure", Summary: "Cancel an erasure",
	}
	OpErasureCertificate = &Operation{
		Route: "GET /v1/erasures/{id}/certificate", Actions: []Action{ActNodeRead},
		ID: "get-erasure-certificate", Summary: "Get the signed certificate of a verified erasure, or by its UUID those of a machine",
	}
)

// An ErasureState is the state of an Erasure.
type ErasureState string

const (
	ErasureWaiting  ErasureState = "waiting" // the disk is not decommissioned yet, or its machine has not booted to erase it
	ErasurePending  ErasureState = "pending" // the agent may start
	ErasureRunning  ErasureState = "running"
	ErasureErased   ErasureState = "erased"
	ErasureFailed   ErasureState = "failed"
	ErasureCanceled ErasureState = "canceled"
	ErasureExpired  ErasureState = "expired"
)

// ErasureStates lists every state.
var ErasureStates = []ErasureState{
	ErasureWaiting, ErasurePending, ErasureRunning, ErasureErased, ErasureFailed, ErasureCanceled, ErasureExpired,
}

// Ended reports whether the state is final.
func (s ErasureState) Ended() bool {
	return s != ErasureWaiting && s != ErasurePending && s != ErasureRunning
}

// MaxOpenErasures is the most unfinished erasures that a node can have at one time. The limit
// exists because the agent lists the erasures that it is working on in every poll (LinkPoll.Erasing).
const MaxOpenErasures = 64

// An ErasurePlan is the disk that an erasure would destroy.
type ErasurePlan struct {
	NodeID   string `json:"node_id"`
	NodeName string `json:"node_name,omitempty"`
	Disk     Disk   `json:"disk"`              // with the contents that the agent last reported
	DiskID   string `json:"disk_id,omitempty"` // empty if the disk was never added to the node
	// Attempt numbers the erasures of this disk on this node. It is part of Digest, so an approval
	// cannot be used for a second erasure.
	Attempt int64 `json:"attempt"`
	// Digest is a hash of the other fields, except for the node's name and the disk's path.
	Digest string `json:"digest"`
}

// Confirmation returns the text that a person must type to approve the plan, and what a prompt
// calls that text: "serial number", or "WWN" if the disk has a WWN but no real serial number.
func (p ErasurePlan) Confirmation() (text, name string) {
	if p.Disk.RealSerial() == "" && p.Disk.WWN != "" {
		return strings.TrimSpace(p.Disk.WWN), "WWN"
	}
	return strings.TrimSpace(p.Disk.Serial), "serial number"
}

// An EraseDiskRequest approves an ErasurePlan.
type EraseDiskRequest struct {
	Disk    string        `json:"disk"`    // serial number, WWN, path or ID
	Plan    string        `json:"plan"`    // ErasurePlan.Digest
	Confirm string        `json:"confirm"` // ErasurePlan.Confirmation
	Reason  string        `json:"reason,omitempty"`
	Method  ErasureMethod `json:"method,omitempty"`
	// Removal is remove_disk or expunge_disk for a disk that is in service. The removal starts in
	// the same transaction, and the erasure waits until it is complete.
	Removal Event `json:"removal,omitempty"`
	// AbandonData names the modules whose last copy of data may be destroyed with the disk. It
	// applies only if Removal is expunge_disk.
	AbandonData []string `json:"abandon_data,omitempty"`
}

// A CancelErasureRequest cancels an erasure.
type CancelErasureRequest struct {
	// Force also abandons a running erasure, which leaves the disk partly erased.
	Force bool `json:"force,omitempty"`
}

// An Erasure is one approved attempt to erase a disk. It is kept forever.
type Erasure struct {
	ID    string       `json:"erasure_id"`
	State ErasureState `json:"state"`
	ErasurePlan
	ServerUUID    string        `json:"server_uuid"`
	MachineSerial string        `json:"machine_serial,omitempty"`
	Method        ErasureMethod `json:"method,omitempty"`  // as requested
	Removal       Event         `json:"removal,omitempty"` // see EraseDiskRequest
	Reason        string        `json:"reason,omitempty"`
	ApprovedBy    string        `json:"approved_by"`
	ApprovedAt    time.Time     `json:"approved_at"`
	// WholeMachine is set if the erasure is part of a MachineErasure. Restarts counts how often the
	// erasure started again from the beginning because the machine rebooted.
	WholeMachine bool `json:"whole_machine,omitempty"`
	Restarts     int  `json:"restarts,omitempty"`
	// Deadline is when the current state times out. It is nil once the erasure has ended.
	Deadline *time.Time       `json:"deadline,omitempty"`
	EndedAt  *time.Time       `json:"ended_at,omitempty"`
	Progress *ErasureProgress `json:"progress,omitempty"` // set while the erasure is running
	Result   *ErasureResult   `json:"result,omitempty"`
	// Problem says why the erasure ended without a certificate, and what became of the data.
	Problem string `json:"problem,omitempty"`
	// OutcomeUnknown is set if the erasure ended without a result from the agent. The disk may or
	// may not be erased.
	OutcomeUnknown bool `json:"outcome_unknown,omitempty"`
}

// DescribeFailure describes the outcome of an erasure that ended without a certificate. The phrase
// follows the disk's name in a message.
func (e Erasure) DescribeFailure() string {
	if e.OutcomeUnknown {
		return "is not known to be erased: " + e.Problem
	}
	return "is not erased: " + e.Problem
}

// Request returns the request that tells the node's agent to carry out e.
func (e Erasure) Request() ErasureRequest {
	return ErasureRequest{ID: e.ID, Disk: e.Disk, Method: e.Method}
}

// Summary describes the progress or the outcome in one line.
func (e Erasure) Summary() string {
	switch p := e.Progress; {
	case e.State == ErasureWaiting && e.WholeMachine:
		return "the machine has not booted to erase its disks yet"
	case e.State == ErasureWaiting:
		return "the disk is not decommissioned yet"
	case e.State == ErasurePending:
		return "the agent has not started yet"
	case e.State == ErasureErased && e.Result != nil:
		return fmt.Sprintf("%s, verified (NIST SP 800-88 %s)", e.Result.Method, e.Result.Category)
	case e.State.Ended():
		return e.Problem
	case p == nil:
		return string(ErasurePhasePreparing)
	case p.Total > 0:
		done := min(max(p.Done, 0), p.Total)
		return fmt.Sprintf("%s, %.0f%%", p.Phase, 100*float64(done)/float64(p.Total))
	default:
		return string(p.Phase)
	}
}

// An ErasureFilter selects erasures.
type ErasureFilter struct {
	Paging
	NodeID string       `query:"node" maxLength:"256" doc:"ID of a node"`
	State  ErasureState `query:"state" enum:"waiting,pending,running,erased,failed,canceled,expired" doc:"State"`
	Search string       `query:"search" maxLength:"256" doc:"Text in the ID, the disk's serial number or WWN, or the node's name, ignoring case"`
}

// An ErasureCertificate holds a signed JSON document that can be verified offline.
type ErasureCertificate struct {
	Document string `json:"document"`
	// Erasures lists the erasures that the document certifies. For a machine, these are the newest
	// erasures of its disks.
	Erasures []Erasure `json:"erasures"`
	// Uncertified lists the machine's disks whose newest erasure is not verified, or that the erasure of
	// the whole machine left out.
	Uncertified []SkippedDisk `json:"uncertified,omitempty"`
}

// An ErasureReport is an agent's message about an erasure. Exactly one of Start, Refusal, Progress
// and Result is set.
type ErasureReport struct {
	ID string `json:"id" maxLength:"64"`
	// Start asks for permission to start or resume, and describes the disk as it is now. Start.Path
	// is empty if the disk is not attached.
	Start *Disk `json:"start,omitempty"`
	// Refusal is the reason why the agent will not start, or has stopped.
	Refusal  string           `json:"refusal,omitempty"`
	Progress *ErasureProgress `json:"progress,omitempty"`
	Result   *ErasureResult   `json:"result,omitempty"`
}

// An ErasureReceipt is the control plane's answer to an agent's ErasureReport.
type ErasureReceipt struct {
	// Proceed is set while the erasure is running. Otherwise the agent must leave the disk alone.
	Proceed bool `json:"proceed"`
}
