package download

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"
)

// booterSilence is how long the download of an image's file may go without data. A download that makes
// progress has no limit here, because the next attempt would start over on the same slow link.
const booterSilence = 5 * time.Minute

// A progressWriter calls a function for each write, and discards the data.
type progressWriter func()

func (w progressWriter) Write(p []byte) (int, error) {
	w()
	return len(p), nil
}

// FromBooter downloads a URL from the booter into the named file, and verifies the content against the
// given hexadecimal SHA-256 sum. It deletes what it has written if the download or the verification fails.
func FromBooter(ctx context.Context, url, sum, file string) error {
	return fromBooter(ctx, &http.Transport{}, url, sum, file) // the booter is never behind the agent's proxy
}

func fromBooter(ctx context.Context, transport http.RoundTripper, url, sum, file string) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	silence := time.AfterFunc(booterSilence, func() { cancel(fmt.Errorf("the boot server sent nothing for %s", booterSilence)) })
	defer silence.Stop()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	r.Close = true
	resp, err := (&http.Client{Transport: transport}).Do(r)
	if err != nil {
		return fmt.Errorf("downloading it: %w", err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		cause, _ := io.ReadAll(io.LimitReader(resp.Body, 300))
		return fmt.Errorf("downloading it: the boot server returned %s: %s", resp.Status, strings.TrimSpace(string(cause)))
	}
	f, err := os.OpenFile(file, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		if err = errors.Join(err, f.Close()); err != nil {
			os.Remove(file)
		}
	}()
	h := sha256.New()
	progress := progressWriter(func() { silence.Reset(booterSilence) })
	if _, err := io.Copy(io.MultiWriter(f, h, progress), resp.Body); err != nil {
		return fmt.Errorf("downloading it: %w", err)
	}
	if got := hex.EncodeToString(h.Sum(nil)); got != sum {
		return fmt.Errorf("the download does not match the image: its SHA-256 is %s, want %s", got, sum)
	}
	return f.Sync()
}

// FileSum returns the SHA-256 of a file, in hexadecimal.
func FileSum(name string) (string, error) {
	f, err := os.Open(name)
	if err != nil {
		return "", err
	}
	defer f.Close()
	h := sha256.New()
	_, err = io.Copy(h, f)
	return hex.EncodeToString(h.Sum(nil)), err
}
