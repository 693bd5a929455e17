package httpapi

import (
	"context"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"muster.internal/api"
)

type imageRef struct {
	Ref string `path:"ref" maxLength:"128" doc:"Image name or manifest digest (sha256:…)"`
}

type digestInput struct {
	Digest string `path:"digest" maxLength:"128" doc:"sha256: followed by 64 hex digits"`
}

// uploadInput has no Body field, so that huma leaves the request body unread for
// streaming.
type uploadInput struct {
	Digest string `path:"digest" maxLength:"128" doc:"sha256: followed by 64 hex digits"`
	r      *http.Request
}

// Resolve saves the request, whose body is the blob.
func (u *uploadInput) Resolve(ctx huma.Context) []error {
	u.r, _ = humago.Unwrap(ctx)
	return nil
}

func bindImage(a *API, o *api.Operation) {
	handleJSON(a, o, func(ctx context.Context, s Session, in *imageRef) (api.Image, error) {
		if strings.HasPrefix(in.Ref, "sha256:") {
			return s.ImageByDigest(ctx, in.Ref)
		}
		return s.Image(ctx, in.Ref)
	})
}

func bindHasBlob(a *API, o *api.Operation) {
	handleStream(a, o, func(ctx context.Context, s Session, in *digestInput) (func(huma.Context), error) {
		has, err := s.HasBlob(ctx, in.Digest)
		if err != nil {
			return nil, err
		}
		if !has {
			return nil, api.Problemf(api.CodeNotFound, "no blob %s", in.Digest)
		}
		return func(ctx huma.Context) { ctx.SetStatus(http.StatusOK) }, nil
	})
}

func bindPutBlob(a *API, o *api.Operation) {
	handleNoContent(a, o, func(ctx context.Context, s Session, in *uploadInput) error {
		if in.r.ContentLength <= 0 {
			return api.Invalid("Content-Length", "is required and must be greater than 0")
		}
		err := s.PutBlob(ctx, in.Digest, in.r.ContentLength, in.r.Body)
		// Without "Expect: 100-continue", an HTTP/1 client sends the whole body before it reads the
		// response. Unless the body is read, the client sees a broken connection instead of the error.
		sendsAnyway := in.r.ProtoMajor == 1 && in.r.Header.Get("Expect") == ""
		if sendsAnyway && api.IsCode(err, api.CodeUnavailable) {
			_, _ = io.Copy(io.Discard, in.r.Body)
		}
		return err
	})
}

func bindBlob(a *API, o *api.Operation) {
	handleStream(a, o, func(ctx context.Context, s Session, in *digestInput) (func(huma.Context), error) {
		blob, err := s.Blob(ctx, in.Digest)
		if err != nil {
			return nil, err
		}
		return func(ctx huma.Context) { sendBlob(ctx, in.Digest, blob) }, nil
	})
}

// sendBlob writes a blob, with support for range requests if it is seekable. digest becomes the ETag,
// unless it is empty.
func sendBlob(ctx huma.Context, digest string, blob io.ReadCloser) {
	defer blob.Close()
	r, w := humago.Unwrap(ctx)
	h := w.Header()
	h.Set("Content-Type", api.BlobMediaType)
	if digest != "" {
		h.Set("ETag", `"`+digest+`"`)
	}
	if file, ok := blob.(io.ReadSeeker); ok {
		http.ServeContent(w, r, "", time.Time{}, file)
		return
	}
	_, _ = io.Copy(w, blob) // the client detects a failure by checking the digest and length
}
