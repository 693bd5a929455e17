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

// fetchTimeout is the time limit for downloading a file of an image.
const fetchTimeout = 30 * time.Minute

// FromBooter downloads a URL from the booter into the named file, and verifies the content against the
// given hexadecimal SHA-256 sum. It deletes what it has written if the download or the verification fails.
func FromBooter(ctx context.Context, url, sum, file string) (err error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	r.Close = true
	direct := &http.Client{Transport: &http.Transport{}} // the booter is never behind the agent's proxy
	resp, err := direct.Do(r)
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
	if _, err := io.Copy(io.MultiWriter(f, h), resp.Body); err != nil {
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
