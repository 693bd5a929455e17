package tool

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

	"muster.internal/internal/sys/stall"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

// A process that survives its kill, as one in uninterruptible sleep does, is abandoned. The same command is not
// started again until that process has exited, and its late output is dropped.
func TestProcessThatCannotBeKilledIsAbandoned(t *testing.T) {
	defer func(wait time.Duration) { exitWait = wait }(exitWait)
	exitWait = time.Millisecond
	input, release, err := os.Pipe()
	expect.NoError(t, "Pipe", err)
	defer input.Close()
	defer release.Close()
	command := []string{"sh", "-c", "echo >&2; read line; echo late"}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	out := &Tail{Limit: 64}
	cmd := Command(ctx, command, nil)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = input, out, cancelOnWrite{cancel}
	cmd.Cancel, cmd.WaitDelay = func() error { return nil }, 0 // so that nothing kills it
	expect.Error(t, "Run", cmd.Run(), "the program sh does not answer and cannot be killed")

	runAgain := func() error { return Command(t.Context(), command, nil).Run() }
	if err := runAgain(); !errors.Is(err, stall.ErrNoAnswer) {
		t.Errorf("the same command returned %v while the first still runs, want %v", err, stall.ErrNoAnswer)
	}
	release.Close()
	testbed.WaitForSuccess(t, "the command runs again", runAgain)
	expect.Equal(t, "the output of the abandoned command", out.String(), "")
}

// A cancelOnWrite cancels a command once that has printed something.
type cancelOnWrite struct{ cancel func() }

func (w cancelOnWrite) Write(b []byte) (int, error) {
	w.cancel()
	return len(b), nil
}
