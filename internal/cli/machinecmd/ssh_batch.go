package machinecmd

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

const (
	sshFailure   = 255      // the exit code of ssh for its own errors
	maxSSHLine   = 64 << 10 // a longer line is printed in pieces
	maxSSHOutput = 1 << 20  // bytes that a result keeps of each stream
)

// An sshOutcome says how a command ended on one node.
type sshOutcome string

const (
	sshSucceeded   sshOutcome = "succeeded"
	sshFailed      sshOutcome = "failed"
	sshUnreachable sshOutcome = "unreachable"
	sshInterrupted sshOutcome = "interrupted"
	sshNotStarted  sshOutcome = "not_started"
)

// An sshResult is what --output json prints for one node.
type sshResult struct {
	sshHost
	Outcome   sshOutcome `json:"outcome"`
	ExitCode  *int       `json:"exit_code,omitempty"` // of the command; nil unless it succeeded or failed
	Error     string     `json:"error,omitempty"`
	Stdout    string     `json:"stdout"`
	Stderr    string     `json:"stderr"`
	Truncated bool       `json:"truncated,omitempty"` // a stream exceeded maxSSHOutput
}

// An sshBatch runs one command on several nodes.
type sshBatch struct {
	*cmdutil.App
	options, command []string
	labelWidth       int
	printing         sync.Mutex // keeps the lines of different nodes apart
}

// runSSHBatch asks the user to confirm the matches of a selector, runs ssh with the passed arguments for
// every host, and reports the failures.
func runSSHBatch(ctx context.Context, a *cmdutil.App, hosts []sshHost, passed []string, o sshOptions) error {
	if a.Flags.DryRun {
		return printSSHDryRun(a, hosts, passed)
	}
	if _, err := exec.LookPath("ssh"); err != nil {
		return cmdutil.WithHint(fmt.Errorf("cannot run ssh: %w", err), "install the OpenSSH client")
	}
	b := &sshBatch{App: a}
	b.options, b.command = splitSSHArgs(passed)
	var targets []cmdutil.Target
	for _, h := range hosts {
		targets = append(targets, cmdutil.Target{ID: h.NodeID, Name: h.Name})
		b.labelWidth = max(b.labelWidth, len(h.Name))
	}
	if o.selector != "" && !a.Flags.Yes {
		a.ListSelection(targets)
		if err := a.ConfirmSelection(ctx); err != nil {
			return err
		}
	}

	results := make([]sshResult, len(hosts))
	slots := make(chan struct{}, o.parallel)
	var running sync.WaitGroup
	for i, h := range hosts {
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			results[i] = b.run(ctx, h)
		})
	}
	running.Wait()
	if err := a.PrintResult(results, func(io.Writer) { b.printSummary(results) }); err != nil {
		return err
	}
	return sshExit(results)
}

// run runs the command on one node. It returns at once if ctx has ended.
func (b *sshBatch) run(ctx context.Context, h sshHost) sshResult {
	r := sshResult{sshHost: h}
	if ctx.Err() != nil {
		r.Outcome = sshNotStarted
		return r
	}
	if h.Address == "" {
		r.Outcome, r.Error = sshUnreachable, noAddress
		return r
	}
	// ssh takes the first value of an option, so the user can override the timeouts but not BatchMode.
	args := slices.Concat([]string{"-o", "BatchMode=yes"}, b.options,
		[]string{"-l", h.User, "-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=15", "--", h.Address}, b.command)
	cmd := exec.CommandContext(ctx, "ssh", args...)
	cmdutil.DetachFromTerminal(cmd) // BatchMode does not apply to the ssh that reaches a jump host
	cmd.WaitDelay = time.Second     // a ProxyCommand or a shared connection may keep the output open
	stdout, stderr := &sshStream{batch: b, to: b.Stdout, node: h.Name}, &sshStream{batch: b, to: b.Stderr, node: h.Name}
	cmd.Stdout, cmd.Stderr = stdout, stderr
	err := cmd.Run()
	stdout.endLine()
	stderr.endLine()

	r.Stdout, r.Stderr, r.Truncated = stdout.kept.String(), stderr.kept.String(), stdout.isTruncated || stderr.isTruncated
	code := cmd.ProcessState.ExitCode() // -1 if ssh did not start, or was killed
	switch {
	case code == 0:
		r.Outcome, r.ExitCode = sshSucceeded, &code
	case ctx.Err() != nil:
		r.Outcome, r.Error = sshInterrupted, "the command may still be running"
	case code == sshFailure:
		r.Outcome, r.Error = sshUnreachable, stderr.lastLine
	case code < 0:
		r.Outcome, r.Error = sshUnreachable, "ssh: "+err.Error()
	default:
		r.Outcome, r.ExitCode, r.Error = sshFailed, &code, fmt.Sprint("exit code ", code)
	}
	return r
}

// printSummary prints the nodes on which the command did not succeed, and the number with each outcome.
func (b *sshBatch) printSummary(results []sshResult) {
	var rows [][]any
	var counts []string
	for _, outcome := range []sshOutcome{sshSucceeded, sshFailed, sshUnreachable, sshInterrupted, sshNotStarted} {
		words, count := strings.ReplaceAll(string(outcome), "_", " "), 0
		for _, r := range results {
			if r.Outcome != outcome {
				continue
			}
			count++
			if outcome != sshSucceeded {
				rows = append(rows, []any{r.Name, words, r.Error})
			}
		}
		if count > 0 {
			counts = append(counts, fmt.Sprint(count, " ", words))
		}
	}
	b.PrintSection(b.Stderr, []string{"NODE", "RESULT", "DETAIL"}, rows)
	fmt.Fprintf(b.Stderr, "%s: %s\n", api.Count(len(results), "node"), strings.Join(counts, ", "))
}

// sshExit returns the exit code for the results, which have been printed.
func sshExit(results []sshResult) error {
	seen := map[sshOutcome]bool{}
	for _, r := range results {
		seen[r.Outcome] = true
	}
	switch {
	case seen[sshInterrupted], seen[sshNotStarted]:
		return context.Canceled
	case seen[sshUnreachable]:
		return cmdutil.ExitStatus(sshFailure)
	case seen[sshFailed]:
		return cmdutil.ExitStatus(cmdutil.ExitFailed)
	}
	return nil
}

// An sshStream receives the standard output or error of the command on one node. It prints each line after
// the node's name, or keeps the text if the output is JSON or YAML.
type sshStream struct {
	batch *sshBatch
	to    io.Writer
	node  string

	partial     []byte // the line that has not ended yet
	lastLine    string // the last line that was not empty
	kept        bytes.Buffer
	isTruncated bool
}

func (s *sshStream) Write(data []byte) (int, error) {
	if s.batch.Structured() {
		room := maxSSHOutput - s.kept.Len()
		s.kept.Write(data[:min(len(data), room)])
		s.isTruncated = s.isTruncated || len(data) > room
	}
	for piece := range bytes.Lines(data) {
		s.partial = append(s.partial, piece...)
		if bytes.HasSuffix(piece, []byte("\n")) || len(s.partial) >= maxSSHLine {
			s.endLine()
		}
	}
	return len(data), nil
}

// endLine prints the unfinished line, if there is one. Control characters are removed, so that a node can
// neither command the terminal nor overwrite its label with another node's.
func (s *sshStream) endLine() {
	if len(s.partial) == 0 {
		return
	}
	line := api.CleanLogText(string(s.partial))
	s.partial = s.partial[:0]
	if line != "" {
		s.lastLine = fmt.Sprintf("%.200s", line)
	}
	if s.batch.Structured() {
		return
	}
	s.batch.printing.Lock()
	defer s.batch.printing.Unlock()
	fmt.Fprintf(s.to, "%-*s %s\n", s.batch.labelWidth+1, s.node+":", line)
}
