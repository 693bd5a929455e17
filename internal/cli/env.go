package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/term"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/proto/textfile"
)

// env holds the CLI's external dependencies, so that tests can replace them.
type env struct {
	stdin          io.Reader
	stdout, stderr io.Writer
	getenv         func(string) string
	now            func() time.Time
	// color is true if stdout is a terminal that supports color.
	color bool
	// terminal is true if lines on stdout can be erased.
	terminal bool
	// interactive is true if stdin is a terminal.
	interactive bool
	// configDir holds the saved login. If it is empty, nothing is saved.
	configDir string
	// controlDir is the directory of the current user's local control plane, which
	// holds the first-login file. It may be empty.
	controlDir string
	// dial creates a client without sending a request.
	dial func(connection) (fleet, error)
	// abs resolves a path relative to the working directory.
	abs func(path string) string
	// readSecret prompts for one line without echoing it.
	readSecret func(prompt string) (string, error)
	// restoreEcho turns terminal echo back on after an interrupted prompt. It may be
	// nil.
	restoreEcho func()
}

// errInterrupted is returned when a prompt is interrupted with Ctrl-C.
var errInterrupted = errors.New("interrupted")

// readInterruptibly calls read and returns early if ctx is canceled, because a signal
// does not interrupt a terminal read.
func readInterruptibly(ctx context.Context, read func() (string, error)) (string, error) {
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

// promptSecret prompts for one line without echoing it.
func (a *app) promptSecret(ctx context.Context, prompt string) (string, error) {
	line, err := readInterruptibly(ctx, func() (string, error) { return a.readSecret(prompt) })
	if err == errInterrupted {
		if a.restoreEcho != nil {
			a.restoreEcho()
		}
		fmt.Fprintln(a.stderr)
	}
	return line, err
}

// fleet is the API that the commands use: fleet operations and authentication.
type fleet interface {
	api.Fleet
	api.OperatorService
	api.SSOService
	Ready(ctx context.Context) error
	Metrics(ctx context.Context) ([]byte, error)
}

// connection holds the control plane's address and the credentials for it.
type connection struct {
	// context is the name of the selected context, and savedURL its address, if any.
	context, savedURL string

	url   string
	token string // API key or operator token
	ca    []byte // PEM; nil means the system roots
	// first is set for a local control plane that still has its first-login file, which
	// holds the initial admin password.
	first *localLogin
	// fingerprint identifies the CA when its certificate is not available.
	fingerprint string
	// addressDir holds the other addresses learned for url. If it is empty, none are saved.
	addressDir string
	// caFile holds the CA that replaced ca in a rotation. It is empty if nothing can be saved.
	caFile string
	// onFailover reports a move to another address. It may be nil.
	onFailover func(client.Failover)
}

func osEnv() env {
	e := env{
		stdin:  os.Stdin,
		stdout: os.Stdout,
		stderr: os.Stderr,
		getenv: os.Getenv,
		now:    time.Now,
		dial:   dial,
		abs:    func(path string) string { return path },

		controlDir: localControlDir(),
	}
	e.terminal = term.IsTerminal(int(os.Stdout.Fd())) && os.Getenv("TERM") != "dumb" && enableEscapeSequences(os.Stdout)
	e.color = e.terminal && os.Getenv("NO_COLOR") == ""
	if dir, err := os.UserConfigDir(); err == nil {
		e.configDir = filepath.Join(dir, "muster")
	}
	if in := int(os.Stdin.Fd()); term.IsTerminal(in) {
		e.interactive = true
		if shown, err := term.GetState(in); err == nil {
			e.restoreEcho = func() { term.Restore(in, shown) }
		}
	}
	e.readSecret = func(prompt string) (string, error) {
		in := int(os.Stdin.Fd())
		if !term.IsTerminal(in) {
			return readLine(os.Stdin)
		}
		fmt.Fprint(os.Stderr, prompt)
		b, err := term.ReadPassword(in)
		fmt.Fprintln(os.Stderr)
		return string(b), err
	}
	return e
}

// readLine reads one line without buffering, so that the rest of r stays available to
// the next reader.
func readLine(r io.Reader) (string, error) {
	line, err := textfile.ReadLine(r)
	if err == io.EOF {
		return "", errors.New("no input on standard input")
	}
	return line, err
}
