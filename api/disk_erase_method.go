package api

import "time"

// An ErasureMethod is a way to erase a disk. The empty method asks for the strongest method that is
// safe for the disk.
type ErasureMethod string

const (
	ErasureNVMeSanitize   ErasureMethod = "nvme_sanitize"
	ErasureNVMeFormat     ErasureMethod = "nvme_format"
	ErasureATASanitize    ErasureMethod = "ata_sanitize"
	ErasureATASecureErase ErasureMethod = "ata_secure_erase"
	ErasureSCSISanitize   ErasureMethod = "scsi_sanitize"
	ErasureOverwrite      ErasureMethod = "overwrite"
)

// ErasureMethods lists the methods in order of preference.
var ErasureMethods = []ErasureMethod{
	ErasureNVMeSanitize, ErasureNVMeFormat, ErasureATASanitize, ErasureATASecureErase, ErasureSCSISanitize,
	ErasureOverwrite,
}

// An ErasureCategory is a sanitization category of NIST SP 800-88.
type ErasureCategory string

const (
	// ErasureClear means that the data cannot be read through the disk's interface.
	ErasureClear ErasureCategory = "clear"
	// ErasurePurge means that the drive also erased the blocks that a host cannot address.
	ErasurePurge ErasureCategory = "purge"
)

// An ErasureRequest asks an agent to erase one disk.
type ErasureRequest struct {
	// ID has 1 to 64 letters, digits and hyphens. Repeating a request with the same ID does not erase
	// the disk again.
	ID string `json:"id"`
	// Disk is the disk that a person approved. The agent requires exactly one attached disk
	// with the same Identity, serial number and size. Its device path and contents may differ.
	Disk Disk `json:"disk"`
	// Method is empty to let the agent choose. If the requested method fails, the agent does not
	// try another.
	Method ErasureMethod `json:"method,omitempty"`
}

// An ErasurePhase is a step of a running erasure.
type ErasurePhase string

const (
	ErasurePhasePreparing ErasurePhase = "preparing"
	ErasurePhaseErasing   ErasurePhase = "erasing"
	ErasurePhaseVerifying ErasurePhase = "verifying"
)

// ErasureProgress describes a running erasure.
type ErasureProgress struct {
	ID     string        `json:"id"`
	Phase  ErasurePhase  `json:"phase"`
	Method ErasureMethod `json:"method,omitempty"` // empty until the agent has chosen a method
	// Done and Total count the bytes of this phase. Total is 0 if the drive reports no progress.
	Done  int64 `json:"done,omitempty"`
	Total int64 `json:"total,omitempty"`
	// Resumed counts the interruptions so far, such as power cuts.
	Resumed int `json:"resumed,omitempty"`
}

// An ErasureResult is the final outcome of an erasure. The disk is erased only if Failure is nil.
type ErasureResult struct {
	ID string `json:"id"`
	// Disk is the disk as the agent found it, with its former contents. It is the requested
	// disk if the agent did not find it.
	Disk   Disk          `json:"disk"`
	Method ErasureMethod `json:"method,omitempty"`
	// Technique is the variant of the method, such as "block erase" or "crypto erase".
	Technique    string              `json:"technique,omitempty"`
	Category     ErasureCategory     `json:"category,omitempty"` // empty after a failure
	Bytes        int64               `json:"bytes,omitempty"`    // number of bytes erased; 0 after a failure
	Verification ErasureVerification `json:"verification,omitzero"`
	// Tools lists the programs that were used, with their versions.
	Tools []string `json:"tools,omitempty"`
	// Notes say why stronger methods were not used, and what the erasure did not cover or check.
	Notes   []string `json:"notes,omitempty"`
	Resumed int      `json:"resumed,omitempty"` // how often the erasure was interrupted, as by a power cut
	// StartedAt and FinishedAt are read from the machine's clock.
	StartedAt  time.Time       `json:"started_at"`
	FinishedAt time.Time       `json:"finished_at"`
	Failure    *ErasureFailure `json:"failure,omitempty"`
}

// An ErasureVerification says what was read back from an erased disk.
type ErasureVerification struct {
	Passed bool `json:"passed"`
	// Markers is the number of blocks that were marked before the erasure and checked after it.
	Markers int `json:"markers"`
	// BytesRead equals the disk's size if every block was read.
	BytesRead int64 `json:"bytes_read"`
	// Found describes the data that was read back, such as "zeros" or "random data".
	Found string `json:"found,omitempty"`
}

// An ErasureFailure says why a disk is not erased.
type ErasureFailure struct {
	Reason   ErasureFailureReason `json:"reason"`
	Message  string               `json:"message"`
	NextStep string               `json:"next_step"`
	// Modified is set if the disk may have been written to. Otherwise its data is intact.
	Modified bool `json:"modified,omitempty"`
}

// An ErasureFailureReason classifies an ErasureFailure.
type ErasureFailureReason string

const (
	ErasureReasonInvalid      ErasureFailureReason = "invalid_request"
	ErasureReasonNotFound     ErasureFailureReason = "not_found"
	ErasureReasonIdentity     ErasureFailureReason = "identity" // several disks match, or the disk is not the approved one
	ErasureReasonInUse        ErasureFailureReason = "in_use"
	ErasureReasonReadOnly     ErasureFailureReason = "read_only"
	ErasureReasonUnsupported  ErasureFailureReason = "unsupported" // the method cannot be used
	ErasureReasonDevice       ErasureFailureReason = "device_error"
	ErasureReasonVerification ErasureFailureReason = "verification"
)
