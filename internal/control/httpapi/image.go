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

const blobMediaType = "application/octet-stream"

type imageRef struct {
	Ref string `path:"ref" maxLength:"128" doc:"Image name or manifest digest (sha256:…)"`
}

type imageName struct {
	Name string `path:"ref" maxLength:"128"`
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

// registerImageRoutes registers the routes for images and their blobs.
func (a *API) registerImageRoutes() {
	handleList(a, op{method: get, path: "/v1/images", id: "list-images", summary: "List images", actions: anyOf(api.ActImageRead)}, Session.Images)
	handleJSON(a, op{method: post, path: "/v1/images", id: "add-image", summary: "Add an image manifest; its blobs must be uploaded first", actions: anyOf(api.ActImageChange), status: http.StatusCreated},
		func(ctx context.Context, s Session, in *body[api.Image]) (api.Image, error) {
			return s.AddImage(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/images/{ref}", id: "get-image", summary: "Get an image", actions: anyOf(api.ActImageRead, api.ActBooterFeed)},
		func(ctx context.Context, s Session, in *imageRef) (api.Image, error) {
			if strings.HasPrefix(in.Ref, "sha256:") {
				return s.ImageByDigest(ctx, in.Ref)
			}
			return s.Image(ctx, in.Ref)
		})
	handleNoContent(a, op{method: remove, path: "/v1/images/{ref}", id: "remove-image", dryRun: true, summary: "Remove an image by name", actions: anyOf(api.ActBootContent)},
		func(ctx context.Context, s Session, in *imageName) error { return s.RemoveImage(ctx, in.Name) })
	handleStream(a, op{method: head, path: "/v1/blobs/{digest}", id: "has-blob", summary: "Check whether a blob exists", actions: anyOf(api.ActImageRead, api.ActBooterFeed)},
		func(ctx context.Context, s Session, in *digestInput) (func(huma.Context), error) {
			has, err := s.HasBlob(ctx, in.Digest)
			if err == nil && !has {
				err = api.Problemf(api.CodeNotFound, "no blob %s", in.Digest)
			}
			return func(ctx huma.Context) { ctx.SetStatus(http.StatusOK) }, err
		})
	handleNoContent(a, op{method: put, path: "/v1/blobs/{digest}", id: "put-blob", summary: "Upload a blob", actions: anyOf(api.ActImageChange), body: blobMediaType},
		func(ctx context.Context, s Session, in *uploadInput) error {
			if in.r.ContentLength <= 0 {
				return api.Invalid("Content-Length", "is required and must be greater than 0")
			}
			return s.PutBlob(ctx, in.Digest, in.r.ContentLength, in.r.Body)
		})
	handleStream(a, op{method: get, path: "/v1/blobs/{digest}", id: "get-blob", produces: blobMediaType, summary: "Download a blob", actions: anyOf(api.ActImageRead, api.ActBooterFeed)},
		func(ctx context.Context, s Session, in *digestInput) (func(huma.Context), error) {
			blob, err := s.Blob(ctx, in.Digest)
			if err != nil {
				return nil, err
			}
			return func(ctx huma.Context) { sendBlob(ctx, in.Digest, blob) }, nil
		})
}

// sendBlob writes a blob, with support for range requests if it is seekable. digest is optional.
func sendBlob(ctx huma.Context, digest string, blob io.ReadCloser) {
	defer blob.Close()
	r, w := humago.Unwrap(ctx)
	h := w.Header()
	h.Set("Content-Type", blobMediaType)
	if digest != "" {
		h.Set("ETag", `"`+digest+`"`)
	}
	if file, ok := blob.(io.ReadSeeker); ok {
		http.ServeContent(w, r, "", time.Time{}, file)
		return
	}
	_, _ = io.Copy(w, blob) // the client verifies digest and length
}
