package blob

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"muster.internal/internal/image"
	"muster.internal/internal/testbed"
)

// A pipeListener accepts connections in memory, so that a test can run in virtual time.
type pipeListener chan net.Conn

func (l pipeListener) Accept() (net.Conn, error) {
	conn, isOpen := <-l
	if !isOpen {
		return nil, net.ErrClosed
	}
	return conn, nil
}

func (l pipeListener) Close() error { close(l); return nil }
func (pipeListener) Addr() net.Addr { return &net.TCPAddr{} }

// uploadTo stores a blob of 1 MiB in a bucket whose server is the given handler.
func uploadTo(t *testing.T, handler http.HandlerFunc) (err error) {
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL_S3": "http://127.0.0.1", "AWS_REGION": "here", "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key",
	} {
		t.Setenv(name, value)
	}
	original := minio.DefaultTransport
	defer func() { minio.DefaultTransport = original }()
	testbed.Synctest(t, func(t *testing.T) {
		listener, server := make(pipeListener), &http.Server{Handler: handler}
		go server.Serve(listener)
		defer time.Sleep(24 * time.Hour) // in virtual time, so that all handlers return
		defer server.Close()
		minio.DefaultTransport = func(isSecure bool) (*http.Transport, error) {
			transport, err := original(isSecure)
			transport.DialContext = func(context.Context, string, string) (net.Conn, error) {
				near, far := net.Pipe()
				listener <- far
				return near, nil
			}
			return transport, err
		}
		b, openErr := openBucket("s3://muster/site")
		if openErr != nil {
			t.Fatal(openErr)
		}
		content := make([]byte, 1<<20)
		err = b.Put(t.Context(), image.DigestOf(content), int64(len(content)), bytes.NewReader(content))
	})
	return err
}

func TestUploadOutlastsASlowServer(t *testing.T) {
	err := uploadTo(t, func(_ http.ResponseWriter, r *http.Request) {
		// Pacing: the server pauses after each piece, and before it confirms the upload.
		for err := error(nil); err == nil; time.Sleep(maxUploadSilence - time.Minute) {
			_, err = io.CopyN(io.Discard, r.Body, 100<<10)
		}
	})
	if err != nil {
		t.Errorf("the upload failed: %v", err)
	}
}

func TestUploadFailsWithoutProgress(t *testing.T) {
	err := uploadTo(t, func(_ http.ResponseWriter, r *http.Request) {
		time.Sleep(time.Hour)
		_, _ = io.Copy(io.Discard, r.Body)
	})
	if !errors.Is(err, ErrUnavailable) {
		t.Errorf("the upload returned %v, want %v", err, ErrUnavailable)
	}
}
