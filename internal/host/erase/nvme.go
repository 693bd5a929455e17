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

// nvme drives nvme-cli. It reads the binary structures of the NVMe Base Specification, because
// the tool's JSON changes between versions.
type nvme struct {
	*job
	namespace uint64
	sanitizes bool
}

// Offsets in the Identify Controller and Identify Namespace structures.
const (
	identifySize = 4096

	nvmeSerial  = 4
	nvmeCMIC    = 76  // bit 1: the drive has several controllers
	nvmeOACS    = 256 // bit 1: format; bit 3: namespace management
	nvmeUNVMCAP = 296 // bytes that belong to no namespace
	nvmeSANICAP = 328 // bit 0: crypto erase; bit 1: block erase
	nvmeNN      = 516 // the highest namespace ID
	nvmeFNA     = 524 // bits 0 and 1: a format or its erase covers all namespaces; bit 2: crypto erase

	nvmeFLBAS = 26
	nvmeDPS   = 29

	nvmeTemperature = 1 // in the health log; in kelvins
)

func (n *nvme) probe(ctx context.Context, d *erasure.Drive) error {
	id, err := n.query(ctx, identifySize, "nvme", "id-ctrl", "--output-format=binary")
	if err != nil {
		return err
	}
	if err := n.checkSerial(id[nvmeSerial : nvmeSerial+20]); err != nil {
		return err
	}
	if n.namespace, _ = strconv.ParseUint(n.attribute(n.disk.dir, "nsid"), 10, 32); n.namespace == 0 {
		return errors.New("the kernel does not report the namespace's ID")
	}
	offer := func(supported bool, m api.ErasureMethod, t erasure.Technique) {
		if supported {
			d.Supports[m] = append(d.Supports[m], t)
		}
	}
	formats := id[nvmeOACS]&2 != 0
	offer(id[nvmeSANICAP]&2 != 0, api.ErasureNVMeSanitize, erasure.BlockErase)
	offer(id[nvmeSANICAP]&1 != 0, api.ErasureNVMeSanitize, erasure.CryptoErase)
	offer(formats, api.ErasureNVMeFormat, erasure.UserDataErase)
	offer(formats && id[nvmeFNA]&4 != 0, api.ErasureNVMeFormat, erasure.CryptoErase)
	n.sanitizes, d.FormatsAll = id[nvmeSANICAP]&3 != 0, id[nvmeFNA]&3 != 0
	d.UnallocatedBytes = int64(binary.LittleEndian.Uint64(id[nvmeUNVMCAP:]))
	if log, err := n.query(ctx, nvmeTemperature+2, "nvme", "smart-log", "--output-format=binary"); err == nil {
		d.Physical = binary.LittleEndian.Uint16(log[nvmeTemperature:]) != 0
	}
	if binary.LittleEndian.Uint32(id[nvmeNN:]) != 1 && len(d.Siblings) == 0 {
		d.Siblings = n.otherNamespaces(ctx, id)
	}
	return nil
}

var namespaceLine = regexp.MustCompile(`\]:\s*(0x[0-9a-f]+)`)

// otherNamespaces asks the drive, since the kernel does not see namespaces that are detached or
// attached to another machine. Without a credible answer, it assumes that there are some.
func (n *nvme) otherNamespaces(ctx context.Context, controller []byte) (others []string) {
	args := []string{"list-ns"}
	if controller[nvmeOACS]&8 != 0 {
		args = append(args, "--all")
	} else if controller[nvmeCMIC]&2 != 0 {
		return []string{"namespaces of the drive's other controllers"}
	}
	out, _ := n.query(ctx, 0, "nvme", args...)
	listed := false
	for _, m := range namespaceLine.FindAllSubmatch(out, -1) {
		if id, _ := strconv.ParseUint(string(m[1]), 0, 32); id == n.namespace {
			listed = true
		} else {
			others = append(others, fmt.Sprint("namespace ", id))
		}
	}
	if !listed {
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

// format keeps the sector size and the protection settings, which the tool would reset.
func (n *nvme) format(ctx context.Context, t erasure.Technique) error {
	namespace := fmt.Sprint("--namespace-id=", n.namespace)
	id, err := n.query(ctx, identifySize, "nvme", "id-ns", namespace, "--output-format=binary")
	if err != nil {
		return err
	}
	flbas, dps := id[nvmeFLBAS], id[nvmeDPS]
	setting := map[erasure.Technique]string{erasure.UserDataErase: "1", erasure.CryptoErase: "2"}[t]
	return n.command(ctx, "nvme", "format", namespace, "--ses="+setting,
		fmt.Sprint("--lbaf=", flbas&0xf|flbas>>1&0x30), fmt.Sprint("--ms=", flbas>>4&1), fmt.Sprint("--pi=", dps&7), fmt.Sprint("--pil=", dps>>3&1),
		"--timeout=14400000", // 4 hours
		"--force")            // this process holds the device exclusively, so the tool cannot
}

func (n *nvme) canSanitize() bool { return n.sanitizes }

func (n *nvme) sanitizeStatus(ctx context.Context) (sanitizeStatus, error) {
	log, err := n.query(ctx, 4, "nvme", "sanitize-log", "--output-format=binary")
	if err != nil {
		return sanitizeStatus{}, err
	}
	const done, running, doneWithoutDeallocation = 1, 2, 4
	state := log[2] & 7
	return sanitizeStatus{
		running: state == running, progress: binary.LittleEndian.Uint16(log),
		failed: state != done && state != running && state != doneWithoutDeallocation,
	}, nil
}
