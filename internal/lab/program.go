package lab

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"time"
)

// A Program is a server process on the lab's network segment. It can be killed and
// restarted.
type Program struct {
	*Transcript // its output, with times since the segment's first program started

	ns      *Namespace
	Name    string
	log     string
	start   time.Time
	command func() *exec.Cmd

	mu     sync.Mutex
	cmd    *exec.Cmd
	exited chan struct{}
}

// NewProgram returns an unstarted program whose output goes to a file in logDir and to its
// Transcript. Output lines are timed relative to the argument start. The callback must return a new
// exec.Cmd each time the program is started.
func (s *Namespace) NewProgram(name, logDir string, start time.Time, command func() *exec.Cmd) *Program {
	return &Program{
		Transcript: NewTranscript(name),
		ns:         s,
		Name:       name,
		log:        filepath.Join(logDir, name+".log"),
		start:      start,
		command:    command,
	}
}

// Start starts the program. It returns an error if the program is already running.
func (p *Program) Start() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cmd != nil {
		return fmt.Errorf("%s is already running", p.Name)
	}
	log, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	c := p.command()
	c.Stdout, c.Stderr = p.Transcript, p.Transcript
	p.Begin(p.start, log)
	if err := p.ns.Start(c); err != nil {
		log.Close()
		return fmt.Errorf("cannot start %s: %w", p.Name, err)
	}
	exited := make(chan struct{})
	p.cmd, p.exited = c, exited
	go func() {
		err := c.Wait()
		p.mu.Lock()
		p.cmd = nil
		p.mu.Unlock()
		reason := "has exited"
		if err != nil {
			reason += " (" + err.Error() + ")"
		}
		p.MarkEnded(reason)
		log.Close()
		close(exited)
	}()
	return nil
}

// Kill simulates a crash by sending SIGKILL, and waits for the program to exit.
func (p *Program) Kill() error { return p.stop(syscall.SIGKILL) }

// Stop sends SIGTERM and waits for the program to exit.
func (p *Program) Stop() error { return p.stop(syscall.SIGTERM) }

func (p *Program) stop(sig syscall.Signal) error {
	p.mu.Lock()
	c, exited := p.cmd, p.exited
	p.mu.Unlock()
	if c == nil {
		return fmt.Errorf("%s is not running%s", p.Name, p.Tail())
	}
	if err := c.Process.Signal(sig); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	<-exited
	return nil
}
