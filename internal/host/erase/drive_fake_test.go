package erase

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
)

// A fakeDrive stands in for the tools and for the drive behind them. It erases a file.
type fakeDrive struct {
	file, serial string

	// What the drive does when it erases.
	fill      func([]byte) // nil for zeros
	skipFrom  int          // the bytes from skipFrom to skipTo survive
	skipTo    int
	rejects   string // commands that contain this fail
	noTools   bool
	volume    bool                       // it accepts the commands, but has no medium to report on
	afterCall func(command string) error // an error means that the power was cut

	// NVMe and SCSI.
	sanicap, fna  byte
	namespaces    []int // allocated, besides namespace 1
	unlisted      bool
	unallocated   byte
	scsiActions   []byte
	pollsLeft     int // until a running sanitize ends
	sanitizeLog   byte
	sanitizeFails bool

	// ATA.
	security       byte
	password       string
	hidden         int    // sectors
	overlay        int    // sectors
	rotation       uint16 // word 217; the default is 7,200
	sanitizeBits   uint16 // word 59
	sanitizeFrozen bool

	erasures []string // the commands that erased
}

var errRejected = errors.New("exit status 5")

func (f *fakeDrive) run(ctx context.Context, device *os.File, name string, args ...string) ([]byte, error) {
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case f.noTools:
		return runTool(ctx, nil, "muster-has-no-"+name)
	case name == "zpool":
		return nil, errRejected
	case device == nil:
		return []byte(name + " version 1.23 20200101"), nil
	case args[len(args)-1] != devicePath || device.Name() != f.file:
		panic(fmt.Sprint("a command for another device: ", name, args, device.Name()))
	}
	command := strings.Replace(name+" "+strings.Join(args[:len(args)-1], " "), " --user-master u", "", 1)
	if f.rejects != "" && strings.Contains(command, f.rejects) {
		return nil, errRejected
	}
	out, err := map[byte]func(string) ([]byte, error){'n': f.nvme, 'h': f.hdparm, 's': f.sg}[name[0]](command)
	if f.afterCall != nil {
		err = errors.Join(err, f.afterCall(command))
	}
	return out, err
}

func (f *fakeDrive) wipe() {
	old, _ := os.ReadFile(f.file)
	b := make([]byte, len(old))
	if f.fill != nil {
		f.fill(b)
	}
	copy(b[f.skipFrom:f.skipTo], old[f.skipFrom:])
	os.WriteFile(f.file, b, 0o600)
}

func randomFill(b []byte)  { rand.Read(b) }
func patternFill(b []byte) { copy(b, bytes.Repeat([]byte{0x33, 0xcc, 0x55, 0xaa}, len(b)/4)) }

func (f *fakeDrive) startSanitize(command string) ([]byte, error) {
	if f.pollsLeft > 0 {
		return nil, errRejected
	}
	f.erasures, f.pollsLeft, f.sanitizeLog = append(f.erasures, command), 4, 2
	return nil, nil
}

// pollSanitize advances a running sanitize and returns its progress.
func (f *fakeDrive) pollSanitize() uint16 {
	if f.pollsLeft > 0 {
		if f.pollsLeft--; f.pollsLeft == 0 {
			if f.wipe(); f.sanitizeFails {
				f.sanitizeLog = 3
			} else {
				f.sanitizeLog = 1
			}
		}
	}
	return uint16((4 - f.pollsLeft) << 14)
}

func (f *fakeDrive) nvme(command string) ([]byte, error) {
	b := make([]byte, 4096)
	switch strings.Fields(command)[1] {
	case "id-ctrl":
		copy(b[4:], fmt.Sprintf("%-20s", f.serial))
		b[256], b[296], b[328], b[516], b[524] = 0x0a, f.unallocated, f.sanicap, 32, f.fna
	case "smart-log":
		if !f.volume {
			b[1], b[2] = 0x34, 0x01
		}
	case "id-ns":
		b[26], b[29] = 0x12, 0x09
	case "list-ns":
		if f.unlisted {
			return nil, errRejected
		}
		b = []byte("[   0]:0x1\n")
		for i, n := range f.namespaces {
			if strings.Contains(command, "--all") {
				b = fmt.Appendf(b, "[%4d]:%#x\n", i+1, n)
			}
		}
	case "sanitize":
		return f.startSanitize(command)
	case "sanitize-log":
		binary.LittleEndian.PutUint16(b, f.pollSanitize())
		b[2] = f.sanitizeLog
	case "format":
		f.erasures = append(f.erasures, command)
		f.wipe()
	}
	return b, nil
}

func (f *fakeDrive) sg(command string) ([]byte, error) {
	switch strings.Fields(command)[0] {
	case "sg_opcodes":
		if f.pollsLeft > 0 {
			return nil, errRejected
		}
		b := []byte{0, 0, 0, 0, 0x12, 0, 0, 0, 0, 0, 0, 6}
		if !f.volume {
			b = append(b, 0xb7, 0, 0, 0, 0, 0, 0, 12)
		}
		for _, action := range f.scsiActions {
			b = append(b, 0x48, 0, 0, action, 0, 1, 0, 10)
		}
		return b, nil
	case "sg_sanitize":
		return f.startSanitize(command)
	}
	sense := make([]byte, 18)
	sense[0] = 0x70
	binary.BigEndian.PutUint16(sense[16:], f.pollSanitize())
	switch f.sanitizeLog {
	case 2:
		sense[2], sense[12], sense[13], sense[15] = 2, 0x04, 0x1b, 0x80
	case 3:
		sense[2], sense[12], sense[13] = 3, 0x31, 0x03
	}
	return sense, nil
}

func (f *fakeDrive) ataSanitizeStatus() ([]byte, error) {
	const head = "Sanitize status:\n    State:    "
	switch progress := f.pollSanitize(); {
	case f.sanitizeFrozen:
		return []byte(head + "SD1 Sanitize Frozen\n"), nil
	case f.sanitizeLog == 1:
		return []byte(head + "SD0 Sanitize Idle\n    Last Sanitize Operation Completed Without Error\n"), nil
	case f.sanitizeLog == 2:
		return fmt.Appendf(nil, head+"SD2 Sanitize operation In Process\n    Progress: %#x (0%%)\n", progress), nil
	case f.sanitizeLog == 3:
		return nil, errors.New("SANITIZE device error reason: Last Sanitize Command completed unsuccessfully")
	}
	return []byte(head + "SD0 Sanitize Idle\n"), nil
}

func (f *fakeDrive) hdparm(command string) ([]byte, error) {
	words := strings.Fields(command)
	switch words[1] {
	case "--Istdout":
		id := make([]byte, 512)
		copy(id[20:], fmt.Sprintf("%20s", f.serial))
		for word, value := range map[int]uint16{59: f.sanitizeBits, 83: 1 << 11, 217: cmp.Or(f.rotation, 7200)} {
			binary.BigEndian.PutUint16(id[2*word:], value)
		}
		if !f.volume {
			id[2*82+1] = 1
		}
		if id[257] = f.security; f.password != "" {
			id[257] |= ataEnabled
		}
		out := []byte("\n" + devicePath + ":\n")
		for l := range slices.Chunk(id, 16) {
			out = fmt.Appendf(out, "%x %x %x %x %x %x %x %x\n", l[:2], l[2:4], l[4:6], l[6:8], l[8:10], l[10:12], l[12:14], l[14:])
		}
		return out, nil
	case "--sanitize-status":
		return f.ataSanitizeStatus()
	case "--yes-i-know-what-i-am-doing":
		return f.startSanitize(command)
	}
	if f.pollsLeft > 0 {
		return nil, errRejected
	}
	switch words[1] {
	case "--dco-identify":
		return fmt.Appendf(nil, "\tReal max sectors: %d\n", testSize/512+f.hidden+f.overlay), nil
	case "-N":
		return fmt.Appendf(nil, " max sectors   = %d/%d, HPA is …\n", testSize/512, testSize/512+f.hidden), nil
	}
	switch locked := f.security&ataLocked != 0; {
	case f.security&ataFrozen != 0:
		return nil, errRejected
	case words[1] == "--security-set-pass" && !locked:
		f.password = words[2]
	case words[2] != f.password:
		return nil, errRejected
	case words[1] == "--security-unlock":
		f.security &^= ataLocked
	case words[1] == "--security-disable" && !locked:
		f.password = ""
	case strings.HasPrefix(words[1], "--security-erase"):
		f.erasures, f.password = append(f.erasures, command), ""
		f.wipe()
	default:
		return nil, errRejected
	}
	return nil, nil
}
