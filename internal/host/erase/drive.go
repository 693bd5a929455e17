package erase

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/domain/toolout"
)

// A controller sends commands to the drive that is being erased, in one protocol: NVMe, ATA or SCSI.
type controller interface {
	// probe asks the drive about itself, such as which erasure methods it supports, and records that in d.
	probe(ctx context.Context, d *erasure.Drive) error
	// erase sends the erase command that plan p has chosen. If that is a SANITIZE command, which the drive
	// runs in the background, erase returns as soon as the drive has started.
	erase(ctx context.Context, p erasure.Plan) error
}

// A sanitizer is a controller whose drive erases in the background.
type sanitizer interface {
	canSanitize() bool
	sanitizeStatus(ctx context.Context) (sanitizeStatus, error)
}

type sanitizeStatus struct {
	running, failed bool
	progress        uint16 // out of progressSteps
}

const progressSteps = 1 << 16

func isSanitize(m api.ErasureMethod) bool {
	return m == api.ErasureNVMeSanitize || m == api.ErasureATASanitize || m == api.ErasureSCSISanitize
}

// probe asks the drive what it can do. It returns a nil controller if the drive does not answer, or has a
// transport without erase commands. Such a drive can only be overwritten.
func (j *job) probe(ctx context.Context) (erasure.Drive, controller, error) {
	d := erasure.Drive{Disk: j.disk.Disk, Supports: map[api.ErasureMethod][]erasure.Technique{}}
	for _, s := range j.disk.siblings {
		d.Siblings = append(d.Siblings, s.Path)
	}
	var c controller
	switch d.Disk.Transport {
	case "NVMe":
		c = &nvme{job: j}
	case "ATA":
		c = &ata{job: j}
	case "SCSI":
		c = &scsi{job: j}
	default:
		return d, nil, nil
	}
	err := c.probe(ctx, &d)
	if err == nil {
		return d, c, nil
	}
	if _, isFinal := errors.AsType[*failure](err); isFinal {
		return d, c, err
	}
	if j.hasStarted(api.ErasureATASecureErase) {
		// An ATA secure erase sets a password on the drive, and the interrupted one may have left it set.
		return d, nil, passwordRemains(err)
	}
	d.Unknown = err.Error()
	return d, nil, nil
}

// isRotationRate reports whether n, from ATA's IDENTIFY DEVICE or SCSI's block device characteristics, is a
// number of revolutions per minute. 0 means that the drive does not say, and 1 that it does not rotate.
func isRotationRate(n uint16) bool { return n > 0x400 && n < 0xffff }

// checkSerial returns an error unless field, the serial number in the drive's answer to a command, is
// that of the disk whose erasure was approved. A RAID controller or a bridge may pass commands to a
// different drive from the one that it presents.
func (j *job) checkSerial(field []byte) error {
	reported := api.Disk{Serial: strings.Trim(string(field), " \x00")}
	if reported.RealSerial() != j.disk.RealSerial() {
		return fmt.Errorf("commands reach a drive with another serial number, %q", reported.Serial)
	}
	return nil
}

// waitForSanitize polls the drive until no SANITIZE command is running, and reports the progress. It
// returns an error if the drive's last SANITIZE failed or is stuck, or if the drive stops answering.
func (j *job) waitForSanitize(ctx context.Context, s sanitizer) error {
	const maxUnanswered = 60
	var progress uint16
	unanswered := 0 // consecutive polls that have failed
	// stalled counts the polls since the progress last changed.
	for stalled := 0; ; stalled++ {
		status, err := s.sanitizeStatus(ctx)
		switch {
		case err != nil:
			unanswered++
			if unanswered >= maxUnanswered {
				return fail(api.ErasureReasonDevice, destroyDrive, "cannot read the status of the sanitize: %v", err)
			}
		case status.failed:
			return fail(api.ErasureReasonDevice,
				"reset the drive with nvme sanitize --sanact=1 or sg_sanitize --fail and erase it again, "+
					"repeat hdparm --sanitize-block-erase on an ATA drive, or destroy it physically",
				"the drive reports that its sanitize did not succeed")
		case !status.running:
			return nil
		case stalled >= commandPolls:
			return fail(api.ErasureReasonDevice, destroyDrive, "the sanitize has made no progress for three days")
		default:
			unanswered = 0
			if status.progress != progress {
				progress = status.progress
				stalled = 0
			}
			if j.reportIsDue() {
				j.report(j.disk.Size/progressSteps*int64(progress), j.disk.Size)
			}
		}
		if err := j.sleep(ctx); err != nil {
			return err
		}
	}
}

// A toolRunner runs a program and returns its standard output. The program can open device,
// which may be nil, as devicePath.
type toolRunner func(ctx context.Context, device *os.File, name string, args ...string) ([]byte, error)

// devicePath is the path under which a tool finds the device that it has inherited as a descriptor. That
// is always the device whose identity was checked, even if a name in /dev has since passed to another disk.
const devicePath = "/proc/self/fd/3"

const queryTimeout = time.Minute

var packageOfTool = map[string]string{
	"nvme":        "nvme-cli",
	"hdparm":      "hdparm",
	"sg_opcodes":  "sg3-utils",
	"sg_requests": "sg3-utils",
	"sg_sanitize": "sg3-utils",
}

func runTool(ctx context.Context, device *os.File, name string, args ...string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Env = append(os.Environ(), "LC_ALL=C")
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if device != nil {
		cmd.ExtraFiles = []*os.File{device}
	} else {
		// The caller may be asking for the tool's version, which the sg tools print to standard error.
		cmd.Stderr = &stdout
	}
	err := cmd.Start()
	if errors.Is(err, exec.ErrNotFound) {
		return nil, fmt.Errorf("%s is not installed (package %s)", name, packageOfTool[name])
	}
	if err != nil {
		return nil, err
	}
	// A process that waits for a drive cannot be killed. So when ctx ends, return without waiting for it.
	done := make(chan error, 1)
	go func() { done <- cmd.Wait() }()
	select {
	case <-ctx.Done():
		return nil, fmt.Errorf("%s did not finish: %w", name, ctx.Err())
	case err := <-done:
		if err != nil {
			return nil, fmt.Errorf("%s: %w: %s", name, err, toolout.Cause(stderr.String(), 300))
		}
		return stdout.Bytes(), nil
	}
}

// command runs a tool on the disk for as long as it takes.
func (j *job) command(ctx context.Context, name string, args ...string) error {
	j.recordVersion(ctx, name)
	_, err := j.tool(ctx, j.disk.file, name, append(args, devicePath)...)
	return err
}

// query runs a tool on the disk and returns its output. It fails if the tool takes longer than
// queryTimeout, or prints fewer bytes than the argument size.
func (j *job) query(ctx context.Context, size int, name string, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	out, err := j.tool(ctx, j.disk.file, name, append(args, devicePath)...)
	if err != nil {
		return out, err
	}
	if len(out) < size {
		return out, fmt.Errorf("%s %s printed only %d bytes", name, args[0], len(out))
	}
	return out, nil
}

var versionNumber = regexp.MustCompile(`\d+(\.\d+)+`)

// recordVersion adds a tool's name and version to j.Result.Tools, unless they are already there.
func (j *job) recordVersion(ctx context.Context, name string) {
	flag := "-V"
	if name == "nvme" {
		flag = "version"
	}
	out, _ := j.tool(ctx, nil, name, flag)
	v := strings.TrimSpace(name + " " + string(versionNumber.Find(out)))
	if !slices.Contains(j.Result.Tools, v) {
		j.Result.Tools = append(j.Result.Tools, v)
	}
}
