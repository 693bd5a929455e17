package host

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/sys/atomicfile"
)

// Files in the state directory for rolling back an agent update. They are not protected
// by the state lock, because a rollback must not wait for an agent that hangs.
const (
	provenFile     = "proven"           // executable of the last agent version that reached the control plane
	candidateFile  = "candidate.json"   // agent.Candidate, while a new agent version has not reached the control plane
	rolledBackFile = "rolled-back.json" // agent.RolledBack for the last rollback
)

// runnableProvenFile is the copy of provenFile beside the installed program; see keepRunnable.
const runnableProvenFile = ".muster-host.proven"

// installedProgram is where packages install the agent.
const installedProgram = "/usr/bin/muster-host"

// connectTimeout is how long the last working agent version tries to reach the control plane, after a
// new version has not connected in time. If the old version succeeds, the new one is at fault.
const connectTimeout = 20 * time.Second

// A rollback is one check of whether to undo an agent update. The last version that reached the control
// plane runs it before each start of the agent's unit, after each exit, and periodically until the new
// version connects.
type rollback struct {
	e         *env
	dir       string           // the state directory
	program   string           // path of the installed executable
	within    time.Duration    // how long a new version may take to connect
	failed    bool             // the agent has just exited abnormally
	proven    string           // digest of the last version that reached the control plane
	installed string           // digest of the installed executable
	last      agent.RolledBack // the most recent rollback
}

// rollbackCommand implements "muster-host rollback". The agent's systemd unit runs it, not operators.
func rollbackCommand(ctx context.Context, e *env) error {
	r := rollback{e: e, failed: isAbnormalExit(os.Getenv("SERVICE_RESULT"))}
	if err := e.parseFlags("rollback", func(f *flag.FlagSet) {
		f.Usage = func() {
			fmt.Fprint(f.Output(), `usage: muster-host rollback [flags]

Checks whether a newly installed version must be rolled back. The agent's systemd
unit runs this command with the last version that connected to the control plane.
That version replaces the new one, and reports the rollback, if the new one fails
three times or does not connect in time. If the older version cannot connect
either, the new one is not to blame and stays installed.

flags:
`)
			printFlags(f)
		}
		f.StringVar(&r.dir, "state", stateDir, "the agent's state directory")
		f.StringVar(&r.program, "program", installedProgram, "path of the installed executable")
		f.DurationVar(&r.within, "within", agent.CandidateTimeout, "how long a new version may take to connect")
	}); err != nil {
		return err
	}
	return r.check(ctx)
}

// isAbnormalExit reports whether systemd's SERVICE_RESULT shows an abnormal exit. It is
// empty if the process has not exited.
func isAbnormalExit(result string) bool { return result != "" && result != "success" }

// check decides whether the installed agent version must be rolled back, and does so if it must. While a
// new version still has time to connect, check keeps the record of its progress in candidateFile.
func (r *rollback) check(ctx context.Context) (err error) {
	if r.installed, err = digestFile(r.program); err != nil {
		return err // the program was removed or is being replaced
	}
	if r.proven, err = digestFile(filepath.Join(r.dir, provenFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var saved agent.Candidate
	for file, into := range map[string]any{candidateFile: &saved, rolledBackFile: &r.last} {
		if err := loadFile(filepath.Join(r.dir, file), into); err != nil {
			r.e.logf("%v", err) // continue as if the file were missing
		}
	}
	boot, err := bootID()
	if err != nil {
		return err
	}

	candidate, verdict, cause := saved.Judge(r.installed, r.proven, r.last, r.failed, r.within, momentOf(boot))
	if verdict == agent.Overdue {
		// The new version has not connected in time. It is at fault only if the old version, which runs
		// this code, can connect, and no outage of the control plane explains the delay.
		if err := r.tryConnect(ctx); err != nil {
			r.e.logf("the installed version did not connect within %v, but the previous one cannot either: %v", r.within, err)
			verdict = agent.Probation
			candidate.Outage = true
		} else if candidate.Outage {
			// An outage has just ended, and the new version may still be waiting for its next attempt.
			r.e.logf("the control plane is reachable again; the installed version has another %v to connect", r.within)
			verdict = agent.Probation
			candidate.Outage = false
			candidate.Since = momentOf(boot)
		} else {
			proven, err := digestFile(filepath.Join(r.dir, provenFile))
			if err != nil {
				return err
			}
			if proven != r.proven {
				return nil // the new version connected during tryConnect, and saved itself as provenFile
			}
		}
	}

	switch {
	case verdict == agent.Rejected || verdict == agent.Overdue:
		if isForOtherProcessor(r.program) {
			cause = "its program is not built for this machine's architecture, " + runtime.GOARCH
		}
		return r.restoreProven(cause)
	case verdict == agent.Proven:
		return credential.Drop(filepath.Join(r.dir, candidateFile))
	case candidate != saved:
		return storeFile(filepath.Join(r.dir, candidateFile), candidate)
	}
	return nil
}

// isForOtherProcessor reports whether the file at path is a program for another architecture than this process has.
func isForOtherProcessor(path string) bool {
	program, own := elfMachine(path), elfMachine("/proc/self/exe")
	return program != "" && own != "" && program != own
}

// elfMachine returns the field e_machine of a program's ELF header, or "" if it has no such header.
func elfMachine(path string) string {
	f, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer f.Close()
	var header [20]byte // e_machine is the last two of these bytes
	if _, err := f.ReadAt(header[:], 0); err != nil {
		return ""
	}
	if string(header[:4]) != "\x7fELF" {
		return ""
	}
	return string(header[18:])
}

// tryConnect checks whether this version can reach the control plane.
func (r *rollback) tryConnect(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	remote, _, err := openNodeClient(r.dir)
	if err != nil {
		return err
	}
	defer remote.Close()
	_, err = remote.LinkOwned(ctx)
	return err
}

// openNodeClient returns a client with the node certificate in the state directory dir, and
// the CA certificates that it trusts.
func openNodeClient(dir string) (remote *client.Client, ca []byte, err error) {
	c, err := credential.Load(credentialFile(dir))
	if err != nil {
		return nil, nil, err
	}
	id, err := credential.LoadIdentity(identityFile(dir))
	if err != nil {
		return nil, nil, err
	}
	if id.Certificate == nil {
		return nil, nil, errNoCertificate
	}
	remote, err = newCommandClient(dir, c, client.Trust{CA: []byte(c.CA), Pair: id.TLS(), VerifyAt: id.VerificationTime(time.Now())})
	return remote, []byte(c.CA), err
}

// restoreProven replaces the installed executable with the last version that reached
// the control plane. It records the rollback before it replaces the file, so that a power loss
// between the two steps cannot leave a rollback unrecorded.
func (r *rollback) restoreProven(cause string) error {
	if r.installed != r.last.Digest || r.proven != r.last.Restored {
		record := agent.RolledBack{Digest: r.installed, Package: packageVersion(r.dir), Reason: cause, At: time.Now(), Restored: r.proven}
		// If the installed package has the version that is running this code, the faulty executable did not
		// come from the package: someone put it there by hand. The record must then not name the package's
		// version, which would block that version as faulty.
		if agent.IsAgentVersion(record.Package, api.Build) {
			record.Package = ""
		}
		if err := storeFile(filepath.Join(r.dir, rolledBackFile), record); err != nil {
			return err
		}
	}
	if err := copyProgram(filepath.Join(r.dir, provenFile), r.program, 0o755); err != nil {
		return err
	}
	r.e.logf("the installed version of muster-host was rolled back: %s", cause)
	if err := credential.Drop(filepath.Join(r.dir, candidateFile)); err != nil {
		return err
	}
	return killReplaced(r.program)
}

// ownDigest returns the digest of the running executable, or "" if it is unreadable.
var ownDigest = sync.OnceValue(func() string {
	digest, _ := digestFile("/proc/self/exe")
	return digest
})

// readRollback returns the rollback of the agent that is in effect according to the state directory dir, or
// nil. It also reports whether any rollback, even an outdated one, is recorded there. A record that is
// damaged, or unreadable because the caller is not root, counts as none.
func readRollback(dir string) (current *resource.AgentRollback, ever bool) {
	var record agent.RolledBack
	if err := loadFile(filepath.Join(dir, rolledBackFile), &record); err != nil {
		return nil, false
	}
	if record.Digest == "" {
		return nil, false
	}
	if record.Restored != ownDigest() {
		// The running agent is not the one that the rollback restored. InEffect would return nil too, but
		// this shortcut avoids reading the package database for its argument.
		return nil, true
	}
	return record.InEffect(ownDigest(), packageVersion(dir)), true
}

var errNoCertificate = errors.New("there is no certificate yet")

func (n *linuxNode) Rollback() (*resource.AgentRollback, bool) { return readRollback(n.dir) }

// packageVersion returns the installed version of the muster-host package, or "" if it
// is unknown.
func packageVersion(dir string) string {
	// An agent that was installed from a tarball is unknown to the package manager.
	if program := tarballProgram(localUnitDir); program != "" {
		digest, _ := digestFile(program)
		return tarballVersion(dir, digest)
	}
	drivers, err := linux.New(slog.New(slog.DiscardHandler)).Resources(context.Background(), "")
	if err != nil {
		return ""
	}
	defer drivers.Close()
	current, err := drivers.Read(resource.AgentPackage)
	if err != nil {
		return ""
	}
	return current[resource.FieldVersion]
}

// killReplaced kills the processes still running the replaced executable. The service
// manager then restarts the agent by itself.
func killReplaced(program string) error {
	links, err := filepath.Glob("/proc/[0-9]*/exe")
	if err != nil {
		return err
	}
	for _, link := range links {
		executable, _ := os.Readlink(link) // fails for kernel threads, and for a process that has exited
		if executable != program+" (deleted)" {
			continue
		}
		pid, err := strconv.Atoi(filepath.Base(filepath.Dir(link)))
		if err != nil {
			return err
		}
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil && !errors.Is(err, syscall.ESRCH) {
			return err
		}
	}
	return nil
}

// ownProgram returns the file at the path that this program was started from.
func ownProgram() (fs.FileInfo, error) {
	path, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return os.Stat(path)
}

// isRunningProgram reports whether the file at path is the executable of this process.
func isRunningProgram(path string) bool {
	running, err := os.Stat("/proc/self/exe")
	if err != nil {
		return false
	}
	file, err := os.Stat(path)
	return err == nil && os.SameFile(running, file)
}

// saveProven saves the running executable as the last version that connected.
func saveProven(dir string) error {
	file := filepath.Join(dir, provenFile)
	running, err := digestFile("/proc/self/exe")
	if err != nil {
		return err
	}
	saved, _ := digestFile(file) // a missing or unreadable copy is replaced
	if saved != running {
		if err := copyProgram("/proc/self/exe", file, 0o700); err != nil {
			return err
		}
	}
	if err := credential.Drop(filepath.Join(dir, candidateFile)); err != nil {
		return err
	}
	program, err := os.Executable()
	if err != nil {
		return err
	}
	return keepRunnable(file, program)
}

// keepRunnable ensures that systemd can run the saved agent in file, without which no update is rolled back.
// Hardened machines mount /var with noexec. There, file becomes a link to a copy beside the installed program.
func keepRunnable(file, program string) error {
	if unix.Access(file, unix.X_OK) == nil {
		return nil
	}
	target := filepath.Join(filepath.Dir(program), runnableProvenFile)
	if err := copyProgram(file, target, 0o700); err != nil {
		return fmt.Errorf("%s cannot be run, as on a file system that is mounted with noexec, and copying it failed: %w", file, err)
	}
	link := file + ".link"
	if err := credential.Drop(link); err != nil {
		return err
	}
	if err := os.Symlink(target, link); err != nil {
		return err
	}
	return os.Rename(link, file)
}

// dropProven deletes the saved agent, including the copy that keepRunnable may have made.
func dropProven(dir string) error {
	file := filepath.Join(dir, provenFile)
	target, _ := os.Readlink(file) // fails unless keepRunnable has made a link
	if filepath.Base(target) == runnableProvenFile {
		if err := credential.Drop(target); err != nil {
			return err
		}
	}
	return credential.Drop(file)
}

// copyProgram atomically replaces the file dst with a copy of the executable src. It streams the content,
// because reading it whole would double the agent's memory use.
func copyProgram(src, dst string, mode fs.FileMode) error {
	program, err := os.Open(src)
	if err != nil {
		return err
	}
	defer program.Close()
	return atomicfile.ReplaceFrom(dst, program, mode)
}

// digestFile returns the SHA-256 of a file in hexadecimal.
func digestFile(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		return "", err
	}
	return hex.EncodeToString(sum.Sum(nil)), nil
}

// loadFile decodes a small JSON file into the value that the second argument points to. If the file is
// missing, it leaves that value unchanged and returns nil.
func loadFile(path string, into any) error {
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	if err := json.Unmarshal(text, into); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}

func storeFile(path string, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return atomicfile.Replace(path, append(text, '\n'), 0o600)
}
