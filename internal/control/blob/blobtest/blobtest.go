// Package blobtest starts S3 servers for tests. Each function points the AWS_ variables at
// its server, so the test cannot be parallel, and returns the location of an empty bucket.
package blobtest

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"muster.internal/internal/testbed"
)

// The credentials for the servers of InMemory and SeaweedFS. Only SeaweedFS checks them.
const (
	AccessKey = "muster-test"
	SecretKey = "secret-of-the-test-bucket"
)

const bucket = "muster"

// useServer points the AWS_ variables at the server at url, and returns a location in its bucket.
func useServer(t testing.TB, url string) (location string) {
	t.Setenv("AWS_ENDPOINT_URL_S3", "")
	t.Setenv("AWS_ENDPOINT_URL", url)
	t.Setenv("AWS_ACCESS_KEY_ID", AccessKey)
	t.Setenv("AWS_SECRET_ACCESS_KEY", SecretKey)
	return "s3://" + bucket + "/site"
}

// InMemory starts a fake S3 server in this process.
func InMemory(t testing.TB) (location string, stop func()) {
	backend := s3mem.New()
	if err := backend.CreateBucket(bucket); err != nil {
		t.Fatal(err)
	}
	server := &httptest.Server{Listener: testbed.Listen(t), Config: &http.Server{Handler: gofakes3.New(backend).Server()}}
	server.Start()
	t.Cleanup(server.Close)
	return useServer(t, server.URL), server.Close
}

// Weed returns the path of SeaweedFS's program, from PATH or from where scripts/packages installs
// it. It fails the test if there is none, because a skipped test looks like one that passed.
func Weed(t testing.TB) string {
	t.Helper()
	path, err := exec.LookPath("weed")
	if cache, _ := os.UserCacheDir(); err != nil && cache != "" {
		path, err = exec.LookPath(filepath.Join(cache, "muster-test", "seaweedfs", "bin", "weed"))
	}
	if err != nil {
		t.Fatal("needs weed (SeaweedFS); put it in PATH, or install micromamba and run scripts/packages --full")
	}
	return path
}

// SeaweedFS starts a real S3 server in a child process.
func SeaweedFS(t testing.TB) (location string, stop func()) {
	weed := Weed(t)
	dir, s3Port := t.TempDir(), strconv.Itoa(testbed.Port())
	location = useServer(t, "http://127.0.0.1:"+s3Port)
	args := []string{
		"server", "-s3", "-dir=" + dir, "-ip=127.0.0.1", "-s3.port=" + s3Port, "-s3.port.iceberg=0",
		"-master.volumeSizeLimitMB=64", "-volume.max=30",
	}
	for _, name := range []string{"master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc", "s3.port.grpc"} {
		args = append(args, "-"+name+"="+strconv.Itoa(testbed.Port()))
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	cmd := exec.Command(weed, args...)
	cmd.Dir = dir
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	stop = func() {
		// Errors are ignored, because the test may have stopped the server already.
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
	t.Cleanup(stop)
	ctx, cancel := context.WithTimeout(t.Context(), testbed.Patience)
	defer cancel()
	testbed.WaitForSuccess(t, "SeaweedFS to start", func() error {
		if err := createBucket(ctx, "127.0.0.1:"+s3Port); err != nil {
			output, _ := os.ReadFile(log.Name())
			return fmt.Errorf("%w\n%s", err, output)
		}
		return nil
	})
	return location, stop
}

// createBucket creates the test bucket if necessary, and fails unless it accepts a write.
func createBucket(ctx context.Context, server string) error {
	c, err := minio.New(server, &minio.Options{Creds: credentials.NewStaticV4(AccessKey, SecretKey, "")})
	if err != nil {
		return err
	}
	if exists, _ := c.BucketExists(ctx, bucket); !exists {
		if err := c.MakeBucket(ctx, bucket, minio.MakeBucketOptions{}); err != nil {
			return err
		}
	}
	_, err = c.PutObject(ctx, bucket, "ready", strings.NewReader("x"), 1, minio.PutObjectOptions{})
	return err
}
