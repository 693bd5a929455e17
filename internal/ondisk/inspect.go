package ondisk

import (
	"errors"
	"io/fs"
	"os"
	"sync"
	"time"

	"muster.internal/internal/sys/safego"
)

// answerTimeout is how long Inspect waits for a disk. It allows for a sleeping hard disk to spin up.
const answerTimeout = 30 * time.Second

var errNoAnswer = errors.New("the disk does not answer")

// unanswered has the path of each device whose inspection has timed out and is still blocked. The kernel
// does not give such a path to another disk, because the device is open.
var unanswered sync.Map

// Inspect opens a device read-only, and returns what the given function reads from it.
//
// A read from a dying disk can block for good, and cannot be interrupted. So Inspect abandons the function
// after answerTimeout. Until that function has returned, Inspect fails at once for the same path, so that
// blocked reads neither pile up nor delay the caller again.
func Inspect[T any](path string, read func(*os.File) (T, error)) (T, error) {
	var nothing T
	noAnswer := &fs.PathError{Op: "read", Path: path, Err: errNoAnswer}
	if _, blocked := unanswered.Load(path); blocked {
		return nothing, noAnswer
	}
	var value T
	done := make(chan error, 1)
	openAndRead := func() error {
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		value, err = read(f)
		return err
	}
	safego.Go(nil, func() { done <- safego.Call(openAndRead) })
	select {
	case err := <-done:
		return value, err
	case <-time.After(answerTimeout):
		unanswered.Store(path, true)
		safego.Go(nil, func() {
			<-done
			unanswered.Delete(path)
		})
		return nothing, noAnswer
	}
}

// CheckAnswers returns an error if a read of the device blocks. It leaves other errors to the reads that follow,
// which may cope with a bad sector.
func CheckAnswers(path string) error {
	_, err := Inspect(path, func(f *os.File) (int, error) { return f.Read(make([]byte, 1)) })
	if errors.Is(err, errNoAnswer) {
		return err
	}
	return nil
}
