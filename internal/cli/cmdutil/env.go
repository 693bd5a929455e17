package cmdutil

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"golang.org/x/term"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/proto/textfile"
)

// Env holds the CLI's external dependencies, so that tests can replace them.
type Env struct {
	Stdin          io.Reader
	Stdout, Stderr io.Writer
	Getenv         func(string) string
	Now            func() time.Time
	// StageInterval is how often a slow command prints what it is doing and the elapsed time. If it is
	// zero, no output depends on how long something takes.
	StageInterval time.Duration
	// Color is true if stdout is a terminal that supports color.
	Color bool
	// Terminal is true if lines on stdout can be erased.
	Terminal bool
	// Interactive is true if stdin is a terminal.
	Interactive bool
	// ConfigDir holds the saved login. If it is empty, nothing is saved.
	ConfigDir string
	// ControlDir is the directory of the current user's local control plane, which
	// holds the first-login file with the initial admin password. It may be empty.
	ControlDir string
	// Dial creates a client without sending a request.
	Dial func(Connection) (Fleet, error)
	// Abs resolves a path relative to the working directory.
	Abs func(path string) string
	// ReadSecret prompts for one line without echoing it.
	ReadSecret func(prompt string) (string, error)
	// Exec runs a program on the user's terminal. It returns an ExitStatus if the program exits with
	// a code other than 0.
	Exec func(program string, args ...string) error
	// restoreEcho turns terminal echo back on after an interrupted prompt. It may be
	// nil.
	restoreEcho func()
}

// errInterrupted is returned when a prompt is interrupted with Ctrl-C.
var errInterrupted = errors.New("interrupted")

// ReadInterruptibly calls read and returns early if ctx is canceled, because a signal
// does not interrupt a terminal read.
func ReadInterruptibly(ctx context.Context, read func() (string, error)) (string, error) {
	type answer struct {
		line string
		err  error
	}
	got := make(chan answer, 1)
	go func() {
		line, err := read()
		got <- answer{line, err}
	}()
	select {
	case a := <-got:
		return a.line, a.err
	case <-ctx.Done():
		return "", errInterrupted
	}
}

// PromptSecret prompts for one line without echoing it.
func (a *App) PromptSecret(ctx context.Context, prompt string) (string, error) {
	line, err := ReadInterruptibly(ctx, func() (string, error) { return a.ReadSecret(prompt) })
	if err == errInterrupted {
		if a.restoreEcho != nil {
			a.restoreEcho()
		}
		fmt.Fprintln(a.Stderr)
	}
	return line, err
}

// Fleet is the API that the commands use: fleet operations and authentication.
type Fleet interface {
	api.Fleet
	api.OperatorService
	api.SSOService
	Ready(ctx context.Context) error
	Metrics(ctx context.Context) ([]byte, error)
	CheckUnderstood(ctx context.Context, read *api.Operation, into any) error
}

// Connection holds the control plane's address and the credentials for it.
type Connection struct {
	// Context is the name of the selected context, which is a saved login to one control plane. SavedURL
	// is the address saved in that context, if any.
	Context, SavedURL string

	URL   string
	Token string // API key or operator token
	CA    []byte // PEM; nil means the system roots
	// localLogin is set for a local control plane that still has its first-login file, which
	// holds the initial admin password.
	localLogin *localLogin
	// Fingerprint identifies the CA when its certificate is not available.
	Fingerprint string
	// AddressDir is the directory in which the addresses of the control plane's other replicas are
	// saved. If it is empty, no addresses are saved.
	AddressDir string
	// CAFile is the file in which a new CA certificate is saved after the control plane has rotated its
	// CA. It is empty if there is no configuration directory.
	CAFile string
	// onFailover is called when the client switches to another replica's address. It may be nil.
	onFailover func(client.Failover)
}

// OSEnv returns the environment of this process.
func OSEnv() Env {
	e := Env{
		Stdin:  os.Stdin,
		Stdout: os.Stdout,
		Stderr: os.Stderr,
		Getenv: os.Getenv,
		Now:    time.Now,
		Dial:   Dial,
		Abs:    func(path string) string { return path },

		ControlDir: localControlDir(),
		Exec:       execOnTerminal,
	}
	e.Terminal = term.IsTerminal(int(os.Stdout.Fd())) && os.Getenv("TERM") != "dumb" && enableEscapeSequences(os.Stdout)
	e.StageInterval = stageInterval
	e.Color = e.Terminal && os.Getenv("NO_COLOR") == ""
	if dir, err := os.UserConfigDir(); err == nil {
		e.ConfigDir = filepath.Join(dir, "muster")
	}
	if in := int(os.Stdin.Fd()); term.IsTerminal(in) {
		e.Interactive = true
		if original, err := term.GetState(in); err == nil {
			e.restoreEcho = func() { term.Restore(in, original) }
		}
	}
	e.ReadSecret = func(prompt string) (string, error) {
		in := int(os.Stdin.Fd())
		if !term.IsTerminal(in) {
			return ReadLine(os.Stdin)
		}
		fmt.Fprint(os.Stderr, prompt)
		b, err := term.ReadPassword(in)
		fmt.Fprintln(os.Stderr)
		return string(b), err
	}
	return e
}

// execOnTerminal runs a program with this process's standard input and output. It takes no context,
// because the terminal sends Ctrl-C directly to the program.
func execOnTerminal(program string, args ...string) error {
	cmd := exec.Command(program, args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	err := cmd.Run()
	if code := cmd.ProcessState.ExitCode(); code > 0 {
		return ExitStatus(code)
	}
	return err
}

// ReadLine reads one line without buffering, so that the rest of r stays available to
// the next reader.
func ReadLine(r io.Reader) (string, error) {
	line, err := textfile.ReadLine(r)
	if err == io.EOF {
		return "", errors.New("no input on standard input")
	}
	return line, err
}
