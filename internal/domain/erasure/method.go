package erasure

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Technique is a variant of a method.
type Technique string

const (
	BlockErase     Technique = "block erase"
	CryptoErase    Technique = "crypto erase"
	DriveOverwrite Technique = "overwrite by the drive"
	UserDataErase  Technique = "user data erase"
	EnhancedErase  Technique = "enhanced erase"
	NormalErase    Technique = "normal erase"
	WriteZeros     Technique = "one pass of zeros"
)

// A Drive holds what a disk's drive reports about erasing.
type Drive struct {
	Disk api.Disk
	// Unknown says why the drive could not be asked, such as a missing tool.
	Unknown string
	// Supports lists the techniques of each method that the drive implements, best first.
	Supports map[api.ErasureMethod][]Technique
	// Siblings names the drive's other namespaces or logical units, attached or not.
	Siblings []string
	// FormatsAll is set if an NVMe format or its erase applies to every namespace.
	FormatsAll bool
	// Frozen, HasPassword and Locked are the state of ATA security.
	Frozen, HasPassword, Locked bool
	// HiddenBytes is the size of an ATA host protected area.
	HiddenBytes int64
}

// A Plan is one way to erase a disk.
type Plan struct {
	Method    api.ErasureMethod   `json:"method"`
	Technique Technique           `json:"technique"`
	Category  api.ErasureCategory `json:"category"`
}

var methodsByTransport = map[string][]api.ErasureMethod{
	"NVMe": {api.ErasureNVMeSanitize, api.ErasureNVMeFormat},
	"ATA":  {api.ErasureATASecureErase},
	"SCSI": {api.ErasureSCSISanitize},
}

// MethodsFor returns the methods that can apply to a disk, best first. The drive may lack some.
func MethodsFor(d api.Disk) []api.ErasureMethod {
	return append(slices.Clone(methodsByTransport[d.Transport]), api.ErasureOverwrite)
}

// Choose returns the plans that are safe for a drive, best first, and notes on the methods that
// it passed over. If wanted is not empty, only that method counts. It returns a failure if there
// is no plan.
func Choose(d Drive, wanted api.ErasureMethod) (plans []Plan, notes []string, failure *api.ErasureFailure) {
	if d.Locked {
		return nil, nil, unsupported("the drive is locked with an ATA password", "unlock it with hdparm --security-unlock, or destroy the drive")
	}
	if d.Disk.Zoned {
		return nil, nil, unsupported("muster cannot verify the erasure of a host-managed zoned drive", "erase it with its vendor's tool")
	}
	methods := MethodsFor(d.Disk)
	if wanted != "" {
		if !slices.Contains(methods, wanted) {
			return nil, nil, unsupported(fmt.Sprintf("%s does not apply to a disk with the transport %q", wanted, d.Disk.Transport), anotherMethod)
		}
		methods = []api.ErasureMethod{wanted}
	}
	var nextStep string
	for _, m := range methods {
		if reason, next := d.obstacle(m); reason != "" {
			if len(plans) == 0 {
				notes, nextStep = append(notes, fmt.Sprintf("%s was not used: %s", m, reason)), next
			}
			continue
		}
		techniques := d.Supports[m]
		if m == api.ErasureOverwrite {
			techniques = []Technique{WriteZeros}
		}
		for _, t := range techniques {
			plans = append(plans, Plan{m, t, d.category(m, t)})
		}
	}
	if len(plans) == 0 {
		return nil, nil, unsupported(strings.Join(notes, "; "), nextStep)
	}
	return plans, notes, nil
}

const anotherMethod = "erase the disk again without naming a method"

func unsupported(message, nextStep string) *api.ErasureFailure {
	return &api.ErasureFailure{Reason: api.ErasureReasonUnsupported, Message: message, NextStep: nextStep}
}

// obstacle says why a method cannot be used and what to do about it, or returns "".
func (d Drive) obstacle(m api.ErasureMethod) (reason, nextStep string) {
	switch {
	case m == api.ErasureOverwrite && d.HiddenBytes > 0:
		return fmt.Sprintf("it cannot reach the %d bytes of the host protected area", d.HiddenBytes),
			"remove the area with hdparm -N, reboot the machine, and erase the disk again"
	case m == api.ErasureOverwrite:
		return "", ""
	case d.Unknown != "":
		return d.Unknown, "correct that, or " + anotherMethod
	case len(d.Supports[m]) == 0:
		return "the drive does not support it", anotherMethod
	case len(d.Siblings) > 0 && (m != api.ErasureNVMeFormat || d.FormatsAll):
		return "it could also erase " + strings.Join(d.Siblings, ", "), anotherMethod
	case d.Frozen:
		return "the drive's ATA security is frozen", "unplug the drive and plug it in again while the machine runs, or " + anotherMethod
	case d.HasPassword:
		return "the drive has an ATA password", "remove it with hdparm --security-disable, or " + anotherMethod
	}
	return "", ""
}

// category follows NIST SP 800-88 Revision 1, appendix A. It is stricter for one of several
// namespaces, since blocks that once held its data may belong to another by now.
func (d Drive) category(m api.ErasureMethod, t Technique) api.ErasureCategory {
	switch {
	case m == api.ErasureOverwrite, t == NormalErase, len(d.Siblings) > 0:
		return api.ErasureClear
	case d.Disk.SSD && (t == EnhancedErase || t == DriveOverwrite):
		return api.ErasureClear
	}
	return api.ErasurePurge
}

// Limits returns what a plan leaves out on this drive, for the certificate.
func (d Drive) Limits(p Plan) (notes []string) {
	if p.Method == api.ErasureOverwrite {
		notes = append(notes, "an overwrite does not reach spare or remapped blocks")
	}
	if p.Technique == CryptoErase {
		notes = append(notes, "a crypto erase relies on the drive's encryption of all data that it ever stored")
	}
	if len(d.Siblings) > 0 {
		notes = append(notes, "the same drive may hold more data in "+strings.Join(d.Siblings, ", "))
	}
	if d.HiddenBytes > 0 {
		notes = append(notes, fmt.Sprintf("the command covers the %d bytes of the host protected area, but they were not read back", d.HiddenBytes))
	}
	if d.Disk.Transport == "ATA" && d.Unknown != "" {
		notes = append(notes, "the drive was not checked for a host protected area")
	}
	return notes
}
