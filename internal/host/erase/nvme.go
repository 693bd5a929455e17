package erase

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"regexp"
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/domain/erasure"
)

// nvme probes and erases NVMe drives. It sends its commands with nvme-cli, and reads the binary
// structures of the NVMe Base Specification, because the tool's JSON changes between versions.
type nvme struct {
	*job
	namespace uint64
	sanitizes bool
}

// Offsets in the Identify Controller and Identify Namespace structures.
const (
	identifySize = 4096

	nvmeSerial  = 4
	nvmeCMIC    = 76  // multi-path capabilities
	nvmeOACS    = 256 // optional admin commands
	nvmeUNVMCAP = 296 // bytes that belong to no namespace
	nvmeSANICAP = 328 // sanitize capabilities
	nvmeNN      = 516 // the highest namespace ID
	nvmeFNA     = 524 // attributes of the Format command

	nvmeFLBAS = 26 // the namespace's sector format
	nvmeDPS   = 29 // the namespace's data protection settings

	nvmeTemperature = 1 // the offset of the temperature, in kelvins, in the health log
)

// Bits in the fields of Identify Controller. Each name begins with that of its field.
const (
	cmicSeveralControllers  = 1 << 1
	oacsFormat              = 1 << 1
	oacsNamespaceManagement = 1 << 3
	sanicapCryptoErase      = 1 << 0
	sanicapBlockErase       = 1 << 1
	fnaAllNamespaces        = 1<<0 | 1<<1 // a format, or the erase that is part of it, covers all namespaces
	fnaCryptoErase          = 1 << 2
)

func (n *nvme) probe(ctx context.Context, d *erasure.Drive) error {
	id, err := n.query(ctx, identifySize, "nvme", "id-ctrl", "--output-format=binary")
	if err != nil {
		return err
	}
	if err := n.checkSerial(id[nvmeSerial : nvmeSerial+20]); err != nil {
		return err
	}
	n.namespace, _ = strconv.ParseUint(n.attribute(n.disk.dir, "nsid"), 10, 32)
	if n.namespace == 0 {
		return errors.New("the kernel does not report the namespace's ID")
	}

	offer := func(supported bool, m api.ErasureMethod, t erasure.Technique) {
		if supported {
			d.Supports[m] = append(d.Supports[m], t)
		}
	}
	canFormat := id[nvmeOACS]&oacsFormat != 0
	offer(id[nvmeSANICAP]&sanicapBlockErase != 0, api.ErasureNVMeSanitize, erasure.BlockErase)
	offer(id[nvmeSANICAP]&sanicapCryptoErase != 0, api.ErasureNVMeSanitize, erasure.CryptoErase)
	offer(canFormat, api.ErasureNVMeFormat, erasure.UserDataErase)
	offer(canFormat && id[nvmeFNA]&fnaCryptoErase != 0, api.ErasureNVMeFormat, erasure.CryptoErase)
	n.sanitizes = id[nvmeSANICAP]&(sanicapBlockErase|sanicapCryptoErase) != 0
	d.FormatsAll = id[nvmeFNA]&fnaAllNamespaces != 0
	d.UnallocatedBytes = int64(binary.LittleEndian.Uint64(id[nvmeUNVMCAP:]))

	// A temperature is evidence that the device is a real drive and not a virtual disk.
	if log, err := n.query(ctx, nvmeTemperature+2, "nvme", "smart-log", "--output-format=binary"); err == nil {
		d.Physical = binary.LittleEndian.Uint16(log[nvmeTemperature:]) != 0
	}
	allowsSeveralNamespaces := binary.LittleEndian.Uint32(id[nvmeNN:]) != 1
	if allowsSeveralNamespaces && len(d.Siblings) == 0 {
		d.Siblings = n.otherNamespaces(ctx, id)
	}
	return nil
}

var namespaceLine = regexp.MustCompile(`\]:\s*(0x[0-9a-f]+)`)

// otherNamespaces describes the drive's namespaces other than the one approved for erasure. It asks the
// drive, because the kernel does not see namespaces that are detached or attached to another machine. If
// the drive cannot list them all, otherNamespaces assumes that there are some. The argument controller is
// the drive's answer to the Identify Controller command.
func (n *nvme) otherNamespaces(ctx context.Context, controller []byte) (others []string) {
	args := []string{"list-ns"}
	if controller[nvmeOACS]&oacsNamespaceManagement != 0 {
		args = append(args, "--all")
	} else if controller[nvmeCMIC]&cmicSeveralControllers != 0 {
		return []string{"namespaces of the drive's other controllers"}
	}
	out, _ := n.query(ctx, 0, "nvme", args...) // a failure is handled below, as an incomplete list
	listsOwn := false                          // a list that lacks the approved namespace cannot be trusted
	for _, m := range namespaceLine.FindAllSubmatch(out, -1) {
		if id, _ := strconv.ParseUint(string(m[1]), 0, 32); id == n.namespace {
			listsOwn = true
		} else {
			others = append(others, fmt.Sprint("namespace ", id))
		}
	}
	if !listsOwn {
		return []string{"namespaces that the drive does not list"}
	}
	return others
}

func (n *nvme) erase(ctx context.Context, p erasure.Plan) (err error) {
	if p.Method == api.ErasureNVMeFormat {
		err = n.format(ctx, p.Technique)
	} else {
		action := map[erasure.Technique]string{erasure.BlockErase: "2", erasure.CryptoErase: "4"}[p.Technique]
		// With --ause, a drive whose sanitize fails can be made usable again.
		err = n.command(ctx, "nvme", "sanitize", "--sanact="+action, "--ause")
	}
	if err != nil {
		return &rejection{err}
	}
	return nil
}

// format erases the namespace with the Format command. It passes the current sector format and protection
// settings explicitly, because nvme-cli would otherwise reset them.
func (n *nvme) format(ctx context.Context, t erasure.Technique) error {
	namespace := fmt.Sprint("--namespace-id=", n.namespace)
	id, err := n.query(ctx, identifySize, "nvme", "id-ns", namespace, "--output-format=binary")
	if err != nil {
		return err
	}
	flbas, dps := id[nvmeFLBAS], id[nvmeDPS]
	sectorFormat := flbas&0xf | (flbas>>1)&0x30 // bits 0 to 3, with bits 5 and 6 as the high part
	inlineMetadata := (flbas >> 4) & 1
	protectionType := dps & 7
	protectionLocation := (dps >> 3) & 1
	secureErase := map[erasure.Technique]string{erasure.UserDataErase: "1", erasure.CryptoErase: "2"}[t]
	return n.command(ctx, "nvme", "format", namespace, "--ses="+secureErase,
		fmt.Sprint("--lbaf=", sectorFormat),
		fmt.Sprint("--ms=", inlineMetadata),
		fmt.Sprint("--pi=", protectionType),
		fmt.Sprint("--pil=", protectionLocation),
		"--timeout=14400000", // 4 hours, in milliseconds
		"--force")            // otherwise the tool refuses a device that this process holds exclusively
}

func (n *nvme) canSanitize() bool { return n.sanitizes }

func (n *nvme) sanitizeStatus(ctx context.Context) (sanitizeStatus, error) {
	log, err := n.query(ctx, 4, "nvme", "sanitize-log", "--output-format=binary")
	if err != nil {
		return sanitizeStatus{}, err
	}
	// The log begins with the progress in 2 bytes. The low 3 bits of the next byte are the state.
	const done, running, doneWithoutDeallocation = 1, 2, 4
	state := log[2] & 7
	return sanitizeStatus{
		running:  state == running,
		progress: binary.LittleEndian.Uint16(log),
		failed:   state != done && state != running && state != doneWithoutDeallocation,
	}, nil
}
