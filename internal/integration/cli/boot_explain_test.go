package cli_test

import (
	"bytes"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/bootcmd"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/proto/capture"
	"muster.internal/internal/proto/dhcp"
)

// noon is the fixed current time of the tests.
var noon = time.Date(2026, 11, 30, 12, 0, 0, 0, time.UTC)

const captures = "../../proto/dhcp/testdata/pcap/"

// capturedRequests returns the DHCP requests in a capture of real firmware.
func capturedRequests(t *testing.T, name string) (ps [][]byte) {
	t.Helper()
	f, err := os.Open(captures + name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	c, err := capture.Read(f)
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range c.Frames {
		if f.Proto == capture.UDP && f.Dst.Port() == dhcp.ServerPort && f.Payload[0] == dhcp.BootRequest {
			ps = append(ps, f.Payload)
		}
	}
	return ps
}

// A bootFailure is one example in testdata/boot-failures.txt.
type bootFailure struct {
	title  string
	pcap   string
	packet int                   // index of the captured request that the booter received
	record api.BootRecord        // an empty State means no record
	policy func(*api.BootPolicy) // modifies the boot policy
	change func(s *explain.Site) // modifies the booter's state
	after  func(e *explain.Evidence)
	edit   func(p *dhcp.Packet) // modifies the request
	loaded bool                 // the machine was answered and downloaded its image
}

const (
	biosCapture = "gold-a-bios-ipxe2019-virtio.pcap"
	uefiCapture = "gold-b-ovmf-pxe-snponly2025.pcap"
)

func bootFailures() []bootFailure {
	admitted := api.BootRecord{State: api.Enrolling, Mode: api.NormalMode, Network: "rack1", Address: "10.77.0.101"}
	with := func(f func(r *api.BootRecord)) api.BootRecord { r := admitted; f(&r); return r }
	unadmitted := func(cause api.NoteCause, note string) api.BootRecord {
		return api.BootRecord{State: api.Discovered, Mode: api.NormalMode, Note: note, NoteCause: cause}
	}
	return []bootFailure{
		{title: "The control plane has no record: the booter's reports do not arrive", pcap: uefiCapture},
		{title: "Automatic enrollment is off", pcap: uefiCapture, record: unadmitted(api.NoteAutoEnrollOff, "auto_enroll is off in the boot policy"),
			policy: func(p *api.BootPolicy) { p.AutoEnroll = false }},
		{title: "The machine is not on the allowlist", pcap: biosCapture, record: unadmitted(api.NoteAllowlist, "neither its service tag nor its MAC prefix is on the allowlist")},
		{title: "The network has no free addresses", pcap: uefiCapture, record: unadmitted(api.NoteNoFreeAddress, "its network has no free address left")},
		{title: "The request came from a network that is not in the policy", pcap: "gold-f-relay-opt82-serverside.pcap", record: unadmitted(api.NoteUnknownNetwork, "it is not on any of the boot policy's networks")},
		{title: "The boot record is decommissioned", pcap: uefiCapture, record: with(func(r *api.BootRecord) { r.State = api.BootDecommissioned })},
		{title: "No image is set", pcap: uefiCapture, record: admitted, policy: func(p *api.BootPolicy) { p.EnrollmentImage = nil }},
		{title: "The booter has not staged the image", pcap: uefiCapture, record: admitted, change: func(s *explain.Site) { s.Image = nil },
			after: func(e *explain.Evidence) {
				e.Booters[0].Staged, e.Booters[0].Errors = nil, []string{"staging debian-13-3: no space left on device"}
			}},
		{title: "The image does not support the machine's architecture", pcap: "gold-d-aavmf-pxe-ipxe2025.pcap", record: admitted},
		{title: "The record has forbidden kernel arguments", pcap: biosCapture, record: with(func(r *api.BootRecord) { r.KernelArgs = []string{"quiet", "destroy_zpools=true"} })},
		{title: "The record has no address", pcap: uefiCapture, record: with(func(r *api.BootRecord) { r.Address = "" })},
		{title: "The record's network was removed from the policy", pcap: uefiCapture, record: admitted, policy: func(p *api.BootPolicy) { p.Networks = nil }},
		{title: "The machine accepted another DHCP server's offer", pcap: uefiCapture, packet: 1, record: admitted},
		{title: "The request is not a boot request", pcap: biosCapture, packet: 2, record: admitted},
		{title: "The firmware type is not supported", pcap: uefiCapture, record: admitted, edit: func(p *dhcp.Packet) { p.Set(dhcp.OptArch, []byte{0, 6}) }},
		{title: "The boot loader is missing on the booter host", pcap: uefiCapture, record: admitted, change: func(s *explain.Site) {
			s.NoLoader = map[string]bool{}
			for _, l := range boot.Loaders() {
				s.NoLoader[l] = true
			}
		}},
		{title: "The DHCP request is malformed", pcap: uefiCapture, record: admitted, after: func(e *explain.Evidence) {
			e.Traces[0].Steps[0].BootVerdict = rejected(e, boot.Malformed, strings.TrimPrefix(dhcp.ErrTruncated.Error(), "dhcp: "))
		}},
		{title: "The firmware asks for a file that does not exist", pcap: uefiCapture, record: admitted, loaded: true, after: func(e *explain.Evidence) {
			endWith(e, api.BootStep{Request: "grubx64.efi", BootVerdict: rejected(e, boot.NoSuchFile, "")})
		}},
		{title: "A download times out", pcap: uefiCapture, record: admitted, loaded: true, after: func(e *explain.Evidence) {
			v := e.Traces[0].Steps[0].BootVerdict
			v.Detail = "the client never acknowledged block 1 (blksize 1468, windowsize 4)"
			endWith(e, api.BootStep{Request: "snponly.efi", Outcome: "lost", BootVerdict: v})
		}},
		{title: "The machine booted, but its disk survey fails", pcap: uefiCapture, record: admitted, loaded: true, after: func(e *explain.Evidence) {
			e.Machine = &api.Registration{ServerUUID: uuidWeb1, Serial: "8CX2P53", State: api.AwaitingSetup, LastSeen: noon.Add(-20 * time.Second),
				SurveyError: "the image has no muster-host (exit status 127): /bin/muster-host: not found"}
		}},
		{title: "The machine booted, but strict mode rejects its announcement", pcap: uefiCapture, record: admitted, loaded: true, policy: func(p *api.BootPolicy) { p.AutoEnroll = false }},
		{title: "The machine booted, but conflicts with another machine", pcap: uefiCapture, record: admitted, loaded: true, after: func(e *explain.Evidence) {
			e.Waiting = []api.Machine{{ID: "019add0c-7b00-7000-8000-000000000066", State: api.MachineConflict, Incumbent: uuidWeb1, Reason: "same UUID, other serial number and other disks",
				Actions: []string{"separate", "accept", "forget"}, FirstSeen: noon.Add(-4 * time.Minute), LastSeen: noon.Add(-20 * time.Second)}}
		}},
		{title: "The machine was expunged", pcap: uefiCapture, record: with(func(r *api.BootRecord) { r.State, r.ServerUUID = api.BootDecommissioned, uuidWeb1 }),
			after: func(e *explain.Evidence) {
				e.Tombstone = func(string) *api.Expunged {
					return &api.Expunged{At: noon.Add(-50 * time.Hour), By: "operator:admin", Reason: "stolen from rack 4"}
				}
			}},
	}
}

// rejected returns the verdict on an invalid request of the example's machine.
func rejected(e *explain.Evidence, r boot.Reason, detail string) api.BootVerdict {
	m, _ := dhcp.ParseMAC(e.Record.MAC)
	d := boot.Reject(m, boot.NewMachine(&e.Record), r, detail)
	return d.Verdict()
}

// endWith replaces an example's downloads by one TFTP request.
func endWith(e *explain.Evidence, s api.BootStep) {
	steps := e.Traces[0].Steps
	s.First, s.At, s.Count, s.Via = steps[1].At, steps[1].At, 1, "TFTP"
	e.Traces[0].Steps = append(steps[:1], s)
}

// explainBoot sets up the case, runs its captured packet through the booter's decision
// logic, and returns the explanation.
func (c bootFailure) explainBoot(t *testing.T) api.BootExplanation {
	t.Helper()
	var p dhcp.Packet
	if err := p.Parse(slices.Clone(capturedRequests(t, c.pcap)[c.packet])); err != nil {
		t.Fatal(err)
	}
	if c.edit != nil {
		c.edit(&p)
	}
	raw := p.Append(nil)
	m, _ := p.MAC()
	image := api.Image{Name: "debian-13-3", Digest: "sha256:0123456789abcdef", Kind: api.LinuxImage, Variants: []api.ImageVariant{{Arch: "amd64"}}}
	pol := api.DefaultBootPolicy()
	pol.EnrollmentImage = &api.ImageRef{Name: image.Name, Digest: image.Digest}
	pol.Networks = []api.AdminNetwork{{Name: "rack1", Prefix: "10.77.0.0/24", Start: "10.77.0.101", End: "10.77.0.200"}}
	if c.policy != nil {
		c.policy(&pol)
	}
	rec := c.record
	rec.MAC = m.String()
	seen, own := noon.Add(-5*time.Second), "10.77.0.2"
	e := explain.Evidence{Now: noon, Policy: pol, Head: 40, Image: func(string) *api.Image { return &image },
		Booters: []api.BooterStatus{{Booter: "rack1", Address: own, Seq: 40, Staged: []string{image.Digest}, LastSeen: &seen}}}
	site := explain.Site{Now: noon, Policy: pol, Image: e.Image, Servers: []netip.Addr{netip.MustParseAddr(own)}}
	if rec.State == "" {
		rec.State, rec.Synthesized = api.Discovered, true
	} else {
		site.Record = &rec
	}
	if c.change != nil {
		c.change(&site)
	}
	d, ok := site.Decide(&p)
	if !ok {
		t.Fatalf("%s: %+v", c.title, d.Verdict())
	}
	step := api.BootStep{First: noon.Add(-4 * time.Minute), At: noon.Add(-3 * time.Second), Count: 11, Via: "DHCP", Request: p.Type().String(),
		Source: "0.0.0.0:68", Interface: "eth1", Packet: raw, BootVerdict: d.Verdict()}
	steps := []api.BootStep{step}
	if c.loaded {
		steps = c.successfulBoot(step, image)
	}
	e.Record, e.Traces = rec, []api.BootTrace{{Booter: "rack1", MAC: rec.MAC, At: step.At, Steps: steps}}
	if c.after != nil {
		c.after(&e)
	}
	if first := e.Traces[0].Steps[0]; first.Serve != c.loaded {
		t.Fatalf("%s: %+v", c.title, first.BootVerdict)
	}
	return explain.Boot(e)
}

// successfulBoot returns the steps of a boot that starts with ask and downloads every
// file.
func (c bootFailure) successfulBoot(ask api.BootStep, image api.Image) []api.BootStep {
	ask.First, ask.At, ask.Count = noon.Add(-6*time.Minute), noon.Add(-6*time.Minute), 1
	steps := []api.BootStep{ask}
	for i, name := range []string{"vmlinuz", "initrd"} {
		at := noon.Add(-5*time.Minute + time.Duration(i)*time.Second)
		steps = append(steps, api.BootStep{First: at, At: at, Count: 1, Via: "HTTP", Request: name, Outcome: "done",
			BootVerdict: api.BootVerdict{Serve: true, Stage: boot.File.String(), Mode: boot.Enroll.String(), Image: &api.ImageRef{Name: image.Name, Digest: image.Digest}}})
	}
	return steps
}

// TestExplainBootFailures records the output of "boot explain" for each kind of failure, and checks that every
// suggested command exists. The examples in docs/how-to/troubleshoot-boot.md must be among these outputs.
func TestExplainBootFailures(t *testing.T) {
	var b bytes.Buffer
	verdicts := map[string]bool{}
	for _, c := range bootFailures() {
		x := c.explainBoot(t)
		verdicts[string(x.Verdict)+" "+x.Cause] = true
		var out bytes.Buffer
		bootcmd.PrintBootExplanationForTest((&cmdutil.App{Env: cmdutil.Env{Now: func() time.Time { return noon }}}), &out, x)
		fmt.Fprintf(&b, "== %s\n%s\n", c.title, out.String())
		for _, line := range strings.Split(out.String(), "\n") {
			if len([]rune(line)) > 80 && !strings.HasPrefix(line, "      ") {
				t.Errorf("%s: wider than 80 columns: %q", c.title, line)
			}
		}
		for _, v := range x.Advice {
			checkCommandExists(t, v.Command)
		}
	}
	if len(verdicts) < 14 {
		t.Errorf("only %d kinds of failure: %v", len(verdicts), slices.Sorted(maps.Keys(verdicts)))
	}
	compareGolden(t, "testdata/boot-failures.txt", b.String())
	for _, example := range clitest.ReadPage(t, "how-to/troubleshoot-boot.md").Blocks("text") {
		if !strings.Contains(b.String(), example) {
			t.Errorf("this example of the guide is not in testdata/boot-failures.txt:\n%s", example)
		}
	}
}

// checkCommandExists fails the test if command is a muster command line that does not
// parse.
func checkCommandExists(t *testing.T, command string) {
	t.Helper()
	words := strings.Fields(strings.ReplaceAll(command, "'", ""))
	if len(words) == 0 || words[0] != "muster" {
		return
	}
	root := clitest.Root()
	c, rest, err := root.Find(words[1:])
	if err != nil || c == root || c.HasSubCommands() {
		t.Errorf("%q is not a command: %v", command, err)
		return
	}
	if err := c.ParseFlags(rest); err != nil {
		t.Errorf("%q: %v", command, err)
	}
}

func compareGolden(t *testing.T, path, got string) {
	t.Helper()
	if *update {
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("%s is stale: make generate", path)
	}
}

// TestExplainCaptures compares the --pcap output for each capture with a golden file.
func TestExplainCaptures(t *testing.T) {
	files, err := filepath.Glob(captures + "*.pcap")
	if err != nil || len(files) < 7 {
		t.Fatalf("%d captures, %v", len(files), err)
	}
	for _, f := range files {
		var out, errs bytes.Buffer
		e := cmdutil.Env{Stdout: &out, Stderr: &errs, Getenv: func(string) string { return "" }, Now: func() time.Time { return noon }, Abs: func(p string) string { return p }}
		if code := cli.Run(t.Context(), e, []string{"boot", "explain", "--pcap", f, "--offline"}); code != 0 {
			t.Fatalf("%s: exit %d, %s", f, code, errs.String())
		}
		compareGolden(t, "testdata/capture/"+strings.TrimSuffix(filepath.Base(f), ".pcap")+".txt", out.String())
	}
}

// The readable part of a truncated or corrupt capture is shown, and the exit code
// reports the failure.
func TestIncompleteCaptures(t *testing.T) {
	whole, err := os.ReadFile(captures + uefiCapture)
	if err != nil {
		t.Fatal(err)
	}
	damaged := slices.Clone(whole)
	damaged[24+16+14] = 0x41 // the first frame's IP header is too short
	short := slices.Clone(whole)
	short[24+12]++ // the first frame was longer than its captured part
	for name, c := range map[string]struct {
		file []byte
		want string
	}{
		"whole":                 {whole, ""},
		"cut in the last frame": {whole[:len(whole)-100], "the file is truncated after frame 7: unexpected end of file"},
		"cut after a header":    {whole[:24+16], "the file is truncated after frame 0"},
		"corrupt header":        {damaged, "the headers of 1 frames are damaged"},
		"partial frame":         {short, "1 frames were only partially captured"},
	} {
		for _, command := range []string{"explain", "replay"} {
			for _, format := range []string{"table", "json"} {
				var out, errs bytes.Buffer
				e := cmdutil.Env{Stdin: bytes.NewReader(c.file), Stdout: &out, Stderr: &errs, Getenv: func(string) string { return "" }, Now: func() time.Time { return noon }}
				code := cli.Run(t.Context(), e, []string{"boot", command, "--pcap", "-", "--offline", "--output", format})
				if want := map[bool]int{true: cmdutil.ExitOK, false: cmdutil.ExitFailed}[c.want == ""]; code != want || !strings.Contains(errs.String(), c.want) || out.Len() == 0 && !strings.Contains(errs.String(), "no request is stored") {
					t.Errorf("%s, %s, %s: exit code %d, want %d\n%s%s", name, command, format, code, want, out.String(), errs.String())
				}
			}
		}
	}
}
