package netboot

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
)

const readmeSection = "The first server"

// quickKernelArgs turn off hardening and self-tests that are slow to emulate. On a busy
// host, the kernel would also give up the TSC for a much slower clock.
var quickKernelArgs = strings.Fields(`mitigations=off init_on_alloc=0 cryptomgr.notests
	norandmaps hardened_usercopy=off randomize_kstack_offset=off apparmor=0 audit=0 tsc=reliable`)

// quickCPU is QEMU's basic model. Emulated vector and string instructions are slower than
// scalar code, above all when a root file system is unpacked.
const quickCPU = "qemu64,+rdrand"

// allowUnsigned is a resource that lets apt use the indexes of filterAptIndexes.
const allowUnsigned = `  - file: {path: /etc/apt/apt.conf.d/90unsigned, content: "Acquire::AllowInsecureRepositories true;\nAPT::Get::AllowUnauthenticated true;\n"}
`

// TestLabREADME runs the commands of the README's first server, in order, and
// checks that they take a blank QEMU machine to a node that runs chrony.
//
// SERIAL, FINGERPRINT and the NIC name eno2 are substituted. The test also stands
// in for the following:
//
//   - "apt-get install" only checks that the packages are installed.
//   - "make build" and "cd bin" become a directory of links to the built programs.
//   - /var/lib and the home directory are empty temporary directories. Only
//     "image build" sees the real ones and the real network, for apt and its cache.
//   - The gateway and resolver are a router that relays to the real Debian mirror.
//   - The operator powers on the machine, types its serial number, and waits wherever
//     the README says that something takes time.
//
// Under emulation that takes about 13 minutes of CPU time. The short form
// runs the same commands with three more stand-ins:
//
//   - The image has the cloud kernel in place of the generic one, whose thousands of
//     modules take minutes to unpack.
//   - The kernel gets quickKernelArgs, and the CPU is QEMU's basic model.
//   - The router cuts Debian's package indexes down to chrony and its dependencies.
//     That voids their signatures, so web.yaml gains a file that lets apt accept
//     unsigned indexes. The node's apt sources and the packages are still the real ones.
//
// MUSTER_LAB_TRANSCRIPT names a file that receives the commands and their output.
func TestLabREADME(t *testing.T) {
	t.Parallel()
	commands, declaration := parseREADME(t)
	testbed.Part(t, "vm-readme")
	if missing := lab.Missing(lab.BIOS); len(missing) > 0 {
		t.Skip("needs ", strings.Join(missing, ", "))
	}
	programs := must[string](t)(builtPrograms())
	ctx, cancel := context.WithTimeout(t.Context(), 40*time.Minute)
	defer cancel()
	r := newREADMERun(t, ctx, programs)
	var indexes aptIndexes
	if r.quick {
		indexes = filterAptIndexes(t, ctx, "chrony")
		declaration = mustReplace(t, declaration, "resources:\n", "resources:\n"+allowUnsigned)
	}
	router := startRouter(t, ctx, r.site.Segment, indexes)
	if err := os.WriteFile(filepath.Join(r.bin, "web.yaml"), []byte(declaration), 0o644); err != nil {
		t.Fatal(err)
	}
	for _, command := range commands {
		r.follow(ctx, command)
	}

	if r.report.Outcome != resource.OutcomeChanged || r.report.CountOutcomes()[resource.OutcomeKept] > 0 {
		t.Fatalf("the declaration was not applied: %+v", r.report)
	}
	r.waitUntil(ctx, "chronyd sends an NTP request through the gateway", func() (bool, error) { return router.sawChrony.Load(), nil })
}

// mustReplace replaces the first instance of from in a part of the README.
func mustReplace(t *testing.T, text, from, to string) string {
	t.Helper()
	if !strings.Contains(text, from) {
		t.Fatalf("cannot substitute %q: it is not in %q", from, text)
	}
	return strings.Replace(text, from, to, 1)
}

var fencedBlock = regexp.MustCompile("(?ms)^( *)```(\\w+)\n(.*?)^ *```$")

// parseREADME returns the shell commands and the YAML file of readmeSection.
func parseREADME(t *testing.T) (commands []string, declaration string) {
	t.Helper()
	readme := string(must[[]byte](t)(os.ReadFile("../../../README.md")))
	_, section, _ := strings.Cut(readme, "\n## "+readmeSection+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, block := range fencedBlock.FindAllStringSubmatch(section, -1) {
		indent, language, command := block[1], block[2], ""
		for line := range strings.Lines(block[3]) {
			line = strings.TrimPrefix(line, indent)
			switch language {
			case "yaml":
				declaration += line
			case "sh":
				if command += line; !strings.HasSuffix(line, "\\\n") {
					commands, command = append(commands, strings.TrimSpace(command)), ""
				}
			}
		}
	}
	if len(commands) == 0 || declaration == "" {
		t.Fatalf("README.md has no section %q with sh and yaml code blocks", readmeSection)
	}
	return commands, declaration
}

// A readmeRun is the operator's session.
type readmeRun struct {
	t       *testing.T
	site    *lab.Site
	machine *lab.Machine
	out     io.Writer // receives the transcript
	start   time.Time
	quick   bool // use the stand-ins that save time

	bin, varLib string
	umask       string // the latest umask command, applied to later commands
	fingerprint string
	nodeID      string
	report      resource.Report
}

func newREADMERun(t *testing.T, ctx context.Context, programs string) *readmeRun {
	t.Helper()
	dir := t.TempDir()
	r := &readmeRun{t: t, out: t.Output(), start: time.Now(), bin: filepath.Join(dir, "bin"), varLib: filepath.Join(dir, "var-lib")}
	r.quick = !testbed.Full()
	if name := os.Getenv("MUSTER_LAB_TRANSCRIPT"); name != "" {
		f := must[*os.File](t)(os.Create(name))
		t.Cleanup(func() { f.Close() })
		r.out = io.MultiWriter(r.out, f)
	}
	for _, d := range []string{r.bin, r.varLib} {
		if err := os.Mkdir(d, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{"muster", "musterd", "muster-booter", "muster-host"} {
		if err := os.Symlink(filepath.Join(programs, name), filepath.Join(r.bin, name)); err != nil {
			t.Fatal(err)
		}
	}
	r.site = &lab.Site{Segment: must[*lab.Segment](t)(lab.NewSegment(ctx)), Dir: dir, Programs: programs, CA: filepath.Join(dir, "ca.pem")}
	t.Cleanup(func() {
		if err := r.site.Close(); err != nil {
			t.Error(err)
		}
	})
	// QEMU emulates ERMS copies byte by byte, which slows unpacking the root file system.
	cpu := "max,-erms,-la57"
	if r.quick {
		cpu = quickCPU
	}
	r.machine = must[*lab.Machine](t)(r.site.Segment.NewMachine(ctx, dir, lab.MachineSpec{
		Name: "machine", Firmware: lab.BIOS, UUID: "00112233-4455-6677-8899-aabbccdd0001", MAC: "52:54:00:77:00:01", Serial: "LAB00001",
		MemoryMB: 1024, Disks: []int64{8 << 30, 8 << 30}, CPU: cpu,
	}))
	t.Cleanup(r.machine.Cut)
	return r
}

var sha256Hex = regexp.MustCompile(`\b[0-9a-f]{64}\b`)

// follow runs one README command, along with the steps that the prose around it
// asks of the operator.
func (r *readmeRun) follow(ctx context.Context, command string) {
	t, s := r.t, r.site
	command = strings.NewReplacer("SERIAL", r.machine.Serial, "FINGERPRINT", r.fingerprint, "eno2", s.Bridge).Replace(command)
	is := func(prefix string) bool { return strings.HasPrefix(command, prefix) }
	switch {
	case is("apt-get install "):
		r.logf("# already installed: %s", command)
		if out, err := exec.CommandContext(ctx, "dpkg-query", slices.Concat([]string{"--status"}, strings.Fields(command)[2:])...).CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
	case command == "make build", command == "cd bin":
		r.logf("# done by the test: %s", command)
	case is("umask "):
		r.logf("$ %s", command)
		r.umask = command + "; "
	case is("./musterd --listen "):
		s.Control = r.serve(ctx, "musterd", command)
		if err := s.Login(ctx, filepath.Join(r.varLib, "musterd")); err != nil {
			t.Fatal(err)
		}
	case is("./musterd ca"):
		r.fingerprint = sha256Hex.FindString(r.run(ctx, command, ""))
	case is("./muster image build "):
		if r.quick {
			command += " --kernel cloud --arg " + strings.Join(quickKernelArgs, " --arg ")
		}
		if cache := labCache(); cache != "" {
			command += " --cache " + cache
		}
		r.logf("$ %s", command)
		c := exec.CommandContext(ctx, "sh", "-c", "exec "+command)
		c.Dir, c.Stdout, c.Stderr = r.bin, r.out, r.out
		if err := c.Run(); err != nil {
			t.Fatal(err)
		}
	case is("./muster-booter "):
		s.Booter = r.serve(ctx, "muster-booter", command)
		r.waitUntil(ctx, "the booter has the image", func() (bool, error) {
			booters, err := s.Operator.Booters(ctx)
			return len(booters) > 0 && len(booters[0].Staged) > 0, err
		})
	case is("./muster machine ls --status awaiting_setup"):
		r.logf("# power on the machine, and wait until it has reported its disks")
		if err := r.machine.PowerOn(); err != nil {
			t.Fatal(err)
		}
		must[api.Registration](t)(s.Surveyed(ctx, r.machine))
		r.wantOutput(r.run(ctx, command, ""), r.machine.Serial)
	case is("./muster machine approve "):
		r.wantOutput(r.run(ctx, command, r.machine.Serial+"\n"), string(api.Btrfs))
	case is("./muster machine ls"):
		r.logf("# wait until the agent is connected")
		r.nodeID = awaitLinked(t, ctx, s, r.machine, time.Time{})
		r.wantOutput(r.run(ctx, command, ""), r.machine.Serial)
	case is("./muster machine config report "):
		r.logf("# wait until the agent has reported")
		r.report = awaitApplied(t, ctx, s, r.machine, r.nodeID, time.Time{})
		r.wantOutput(r.run(ctx, command, ""), "package:chrony")
	default:
		r.run(ctx, command, "")
	}
}

// shell prepares a command to run in a mount namespace with the run's own /var/lib.
func (r *readmeRun) shell(ctx context.Context, command string) *exec.Cmd {
	c := exec.CommandContext(ctx, "unshare", "--mount", "--propagation", "private",
		"sh", "-ec", `mount --bind "$0" /var/lib; `+r.umask+"exec "+command, r.varLib)
	c.Dir, c.Env = r.bin, []string{"PATH=" + os.Getenv("PATH"), "HOME=" + r.site.Dir}
	return c
}

// run runs a command on the segment and returns its output. The command must succeed.
func (r *readmeRun) run(ctx context.Context, command, stdin string) string {
	r.t.Helper()
	r.logf("$ %s", command)
	var output strings.Builder
	c := r.shell(ctx, command)
	c.Stdin, c.Stdout = strings.NewReader(stdin), io.MultiWriter(&output, r.out)
	c.Stderr = c.Stdout
	err := r.site.Start(c)
	if err == nil {
		err = c.Wait()
	}
	if err != nil {
		r.t.Fatalf("%s: %v", command, err)
	}
	return output.String()
}

// serve starts a server on the segment and waits until it is ready.
func (r *readmeRun) serve(ctx context.Context, name, command string) *lab.Program {
	r.t.Helper()
	r.logf("$ %s", command)
	p := r.site.NewProgram(name, r.site.Dir, r.start, func() *exec.Cmd { return r.shell(ctx, command) })
	r.t.Cleanup(func() {
		if r.t.Failed() {
			r.t.Logf("%s%s", name, p.Tail())
		}
	})
	if err := r.site.Serve(ctx, p); err != nil {
		r.t.Fatal(err)
	}
	for _, line := range p.Lines(0) {
		fmt.Fprintln(r.out, line.Text)
	}
	return p
}

func (r *readmeRun) waitUntil(ctx context.Context, condition string, met func() (bool, error)) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	if err := r.site.Until(ctx, condition, met); err != nil {
		r.t.Fatal(err)
	}
	r.logf("# observed: %s", condition)
}

func (r *readmeRun) wantOutput(output, want string) {
	r.t.Helper()
	if !strings.Contains(output, want) {
		r.t.Errorf("the output does not contain %q", want)
	}
}

// logf adds a line to the transcript, with the seconds since the start.
func (r *readmeRun) logf(format string, args ...any) {
	fmt.Fprintf(r.out, "\n[%4.0fs] %s\n", time.Since(r.start).Seconds(), fmt.Sprintf(format, args...))
}
