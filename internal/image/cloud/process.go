package cloud

import (
	"cmp"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/image/limited"
	"muster.internal/internal/sys/diskspace"
)

// Everything that parses an image runs in a child process with limited memory and time. The child reads
// one job from its standard input, and writes messages to its standard output.
const (
	processVariable = "MUSTER_CONVERT_IMAGE"
	// TimeLimit is how long the conversion of an image may take.
	TimeLimit = 6 * time.Hour
	// probeTimeLimit is how long IsPlatform may take to recognize a file's format.
	probeTimeLimit = 5 * time.Minute
)

// A job is the work of one child process. Exactly one field is set.
type job struct {
	Probe    string // a file to test with image.IsPlatform
	Platform *image.Platform
	Disk     *conversion
}

// A message is sent by the child process. It reports progress if it has a Step, and otherwise the job's result.
type message struct {
	Step        string
	Done, Total int64

	IsPlatform bool
	Failure    *failure
}

// A failure is an error of the child process.
type failure struct {
	Text        string
	NotPlatform bool
	Full        bool // a file system ran out of space
	NoRoom      *diskspace.ReserveError
}

func (f *failure) Error() string { return f.Text }

func (f *failure) Unwrap() error {
	switch {
	case f.NotPlatform:
		return image.ErrNotPlatform
	case f.NoRoom != nil:
		return f.NoRoom
	case f.Full:
		return syscall.ENOSPC
	}
	return nil
}

// init turns the program into the child process if processVariable is set. It then runs one job, and
// exits before main starts.
func init() {
	if os.Getenv(processVariable) == "" {
		return
	}
	limited.Enter(TimeLimit)
	in, out := gob.NewDecoder(os.Stdin), gob.NewEncoder(os.Stdout)
	exitOnError := func(err error) {
		if err != nil {
			os.Exit(1)
		}
	}
	var j job
	exitOnError(in.Decode(&j))
	var result message
	var err error
	switch {
	case j.Disk != nil:
		j.Disk.Progress = func(step string, done, total int64) {
			exitOnError(out.Encode(message{Step: step, Done: done, Total: total}))
			// Wait for the parent's acknowledgement, so that a canceled import cannot run on to completion.
			exitOnError(in.Decode(new(bool)))
		}
		err = j.Disk.run(context.Background())
	case j.Platform != nil:
		_, err = image.ImportPlatform(*j.Platform)
	default:
		result.IsPlatform = image.IsPlatform(j.Probe)
	}
	if err != nil {
		result.Failure = &failure{Text: err.Error(), NotPlatform: errors.Is(err, image.ErrNotPlatform), Full: errors.Is(err, syscall.ENOSPC)}
		errors.As(err, &result.Failure.NoRoom) // sets NoRoom only if disk space ran short
	}
	exitOnError(out.Encode(result))
	os.Exit(0)
}

var errParserEnded = fmt.Errorf("its reader crashed or needed over %d MiB of memory, so it is damaged or of a form that muster "+
	"cannot read; download it again, or convert it to an uncompressed raw image", limited.Memory>>20)

// run carries out j in a child process. progress may be nil.
func (j job) run(ctx context.Context, limit time.Duration, progress func(step string, done, total int64)) (message, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("reading it took over %v, and was stopped", limit))
	defer cancel()
	c, err := limited.Command(ctx, processVariable, "1")
	if err != nil {
		return message{}, err
	}
	stdin, stdout, err := limited.Start(c)
	if err != nil {
		return message{}, cmp.Or(context.Cause(ctx), fmt.Errorf("its reader did not start: %w", err))
	}
	defer func() {
		c.Process.Kill()
		c.Wait() // the exit status is not needed, because the child's last message has the result
	}()
	result, err := j.exchange(ctx, stdin, stdout, progress)
	if err != nil {
		return result, cmp.Or(context.Cause(ctx), errParserEnded)
	}
	if result.Failure != nil {
		return result, result.Failure
	}
	return result, nil
}

// exchange sends j to the child process, and returns its last message.
func (j job) exchange(ctx context.Context, stdin io.Writer, stdout io.Reader, progress func(string, int64, int64)) (message, error) {
	toChild, fromChild := gob.NewEncoder(stdin), gob.NewDecoder(stdout)
	if err := toChild.Encode(j); err != nil {
		return message{}, err
	}
	for {
		var m message
		if err := fromChild.Decode(&m); err != nil {
			return m, err
		}
		if m.Step == "" {
			return m, nil
		}
		if progress != nil {
			progress(m.Step, m.Done, m.Total)
		}
		if err := ctx.Err(); err != nil {
			return m, err
		}
		if err := toChild.Encode(true); err != nil { // lets the child continue
			return m, err
		}
	}
}

// sharedPath resolves the symbolic links in a path, so that the child process opens the same file. A path
// such as /dev/stdin would lead elsewhere in the child.
func sharedPath(name string) string {
	resolved, err := filepath.EvalSymlinks(name)
	if err != nil {
		return name // opening the file will report the problem
	}
	return resolved
}

// IsPlatform is image.IsPlatform in a child process.
func IsPlatform(ctx context.Context, name string) (bool, error) {
	result, err := job{Probe: sharedPath(name)}.run(ctx, probeTimeLimit, nil)
	if err != nil {
		return false, fmt.Errorf("cannot import %s: %w", name, err)
	}
	return result.IsPlatform, nil
}

// ImportPlatform is image.ImportPlatform in a child process.
func ImportPlatform(ctx context.Context, p image.Platform) (api.Image, error) {
	result, err := job{Platform: &p}.run(ctx, TimeLimit, nil)
	if result.Failure != nil {
		return api.Image{}, err // the child's error already names the file
	}
	if err != nil {
		return api.Image{}, fmt.Errorf("cannot import %s: %w", p.From, err)
	}
	i, _, err := image.ReadDir(p.Out)
	return i, err
}
