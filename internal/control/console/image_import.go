package console

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/image"
	"muster.internal/internal/image/cloud"
	"muster.internal/internal/sys/diskspace"
)

// Importing an image takes two requests. The dialog checks the input, and the browser then sends the file to
// imageUploadPath. There the console converts the file as the CLI does, and adds the result through
// the API.
const (
	imageUploadPath = "/images/upload"
	maxImportBytes  = 8 << 30
	importTimeout   = time.Hour
	// importCopies is how many times the file's size an import needs on disk: for the upload, for the
	// converted image, and for the stored image.
	importCopies = 3

	importIsRunning = "another image is being imported; try again when it has been added"
)

var imageImportAction = &action{
	ID:        "image-add",
	Label:     "Add an image",
	Operation: api.OpAddImage,
	Build: func(r *request, d *dialog) error {
		d.Submit = "Upload and add"
		d.Text = "Upload a distribution's cloud image, raw or qcow2 and perhaps compressed, " +
			"or a SmartOS platform archive. " +
			"The Linux image that machines boot from the network is made with muster image build."
		in := imageImport{
			file: d.file(field{
				Name:     "file",
				Label:    "File",
				Required: true,
				Help:     "At most " + display.BinarySize(maxImportBytes) + ".",
			}),
			name: d.text(field{
				Name:        "name",
				Label:       "Name (optional)",
				Placeholder: "ubuntu-24.04",
				Help:        "By default, it comes from the file's name.",
			}),
			checksum: d.text(field{
				Name:  "checksum",
				Label: "Checksum (optional)",
				Help:  "The SHA-256 or SHA-512 that the distribution publishes for a cloud image.",
			}),
			arch: d.choose(field{
				Name:     "arch",
				Label:    "Architecture of a cloud image",
				Advanced: true,
				Options:  append([]choice{{"", "That of its boot loader"}}, literalChoices(image.Arches...)...),
			}),
			replace: d.checkbox(field{
				Name:  "replace",
				Label: "Replace the image that has this name",
				Help:  "Machines that use that image keep it.",
			}, false),
		}
		for _, f := range d.Fields {
			if f.invalid == "" {
				f.invalid = in.problems()[f.Name]
			}
		}
		if !in.replace && api.ValidStamp(in.name) && errorOf(r.api.Image(r.ctx, in.name)) == nil {
			d.Preview = []component{notice{
				Tone: display.Warning,
				Text: "An image has this name, so a different one will be refused. Choose another name, or replace that image.",
			}}
		}
		d.Command = command("image", "add", "FILE", option("name", in.name), option("checksum", in.checksum),
			option("arch", in.arch), toggle("replace", in.replace))
		d.Run = func(context.Context) error {
			if !api.OpAddImage.Permits(r.operator.Caller()) {
				return errBlocked
			}
			if r.console.importing.Load() {
				return api.Problemf(api.CodeConflict, importIsRunning)
			}
			maxBytes, tooLarge, err := r.console.uploadLimit()
			if err != nil {
				return err
			}
			d.Title = "Add"
			d.Subject = in.file
			d.Result = []component{upload{
				CSRF:     r.csrf,
				MaxBytes: maxBytes,
				TooLarge: sentence(tooLarge),
				Retry:    r.button("image-add").labeled("Try again"),
				URL: withQuery(imageUploadPath, "file", in.file, "name", in.name, "checksum", in.checksum, "arch", in.arch,
					"replace", strconv.FormatBool(in.replace)),
			}}
			return nil
		}
		return nil
	},
}

// An upload makes the browser send the dialog's file to URL, and shows the progress.
type upload struct {
	URL, CSRF string
	MaxBytes  int64
	TooLarge  string // the message for a larger file
	Retry     button
}

func (upload) template() string { return "upload" }

// An uploadEvent is one line of the response to an upload. The last line sets Error or Location.
type uploadEvent struct {
	Text     string `json:"text,omitempty"`
	Percent  int64  `json:"percent"`
	Error    string `json:"error,omitempty"`
	Location string `json:"location,omitempty"`
}

// An imageImport is the operator's input. file is the name of the file in the browser.
type imageImport struct {
	file, name, checksum, arch string
	replace                    bool
}

// problems checks the input as far as that is possible without the file's content. It returns an
// error message for each invalid field, by the field's name.
func (in imageImport) problems() map[string]string {
	found := map[string]string{}
	const maxFileNameBytes = 255
	isBareName := filepath.IsLocal(in.file) && in.file == filepath.Base(in.file) && in.file != "."
	if !isBareName || len(in.file) > maxFileNameBytes {
		found["file"] = "this is not a file name"
	}
	if in.name != "" && !api.ValidStamp(in.name) {
		found["name"] = "use at most 64 letters, digits, dots, hyphens and underscores"
	}
	if in.checksum != "" {
		if err := cloud.CheckChecksum(in.checksum); err != nil {
			found["checksum"] = err.Error()
		}
	}
	return found
}

// uploadLimit returns the size of the largest file that can be imported now, and the error message
// for a larger file.
func (c *Console) uploadLimit() (maxBytes int64, tooLarge string, err error) {
	disk, err := diskspace.Measure(c.importDir)
	if err != nil {
		return 0, "", err
	}
	maxBytes = max(disk.Spare(), 0) / importCopies
	if maxBytes >= maxImportBytes {
		tooLarge = "the file has more than " + display.BinarySize(maxImportBytes) + "; add it with muster image add"
		return maxImportBytes, tooLarge, nil
	}
	tooLarge = fmt.Sprintf("musterd's state directory has %s free, which is enough to convert a file of %s; "+
		"make room, or use muster image add, which converts it on your computer",
		display.BinarySize(disk.Free), display.BinarySize(maxBytes))
	return maxBytes, tooLarge, nil
}

// serveImageUpload imports the file in the request's body, and reports the progress as lines of JSON.
func serveImageUpload(r *request) {
	if !r.checkCSRF(r.Header.Get("X-CSRF-Token")) {
		return
	}
	r.w.Header().Set("Content-Type", "application/x-ndjson")
	var last uploadEvent
	send := func(e uploadEvent) {
		if e != last {
			last = e
			// Write errors are ignored: if the browser has disconnected, the request's context is
			// canceled, and that ends the import.
			json.NewEncoder(r.w).Encode(e)
			http.NewResponseController(r.w).Flush()
		}
	}
	added, err := importImage(r, func(step string, done, total int64) {
		send(uploadEvent{Text: sentenceCase(step), Percent: 100 * done / max(total, 1)})
	})
	if err != nil {
		send(uploadEvent{Error: clean(sentence(r.console.toProblem(err).Error()))})
		return
	}
	send(uploadEvent{Text: "Added image " + added.Name, Location: href("/images", added.Digest)})
}

// importImage converts the file in the request's body to an image, and adds the image through the
// API. It does not call progress until it has read the whole body.
func importImage(r *request, progress func(step string, done, total int64)) (i api.Image, err error) {
	c := r.console
	in := imageImport{
		file:     r.query("file"),
		name:     r.query("name"),
		checksum: r.query("checksum"),
		arch:     r.query("arch"),
		replace:  r.query("replace") == "true",
	}
	// The API checks the permission too, but only after the upload has used disk space and CPU time.
	if reason := r.deniedReason(imageImportAction); reason != "" {
		return i, api.Problemf(api.CodeForbidden, "%s", reason)
	}
	// If any fields are invalid, report an arbitrary one of them.
	for field, problem := range in.problems() {
		return i, api.Invalid(field, "%s", problem)
	}
	if !c.importing.CompareAndSwap(false, true) {
		return i, api.Problemf(api.CodeConflict, importIsRunning)
	}
	defer c.importing.Store(false)
	defer os.RemoveAll(c.importDir)
	ctx, cancel := context.WithTimeout(r.ctx, importTimeout)
	defer cancel()

	uploads, out := filepath.Join(c.importDir, "upload"), filepath.Join(c.importDir, "image")
	source := filepath.Join(uploads, in.file)
	if err = receiveFile(ctx, r, source); err == nil {
		progress("converting", 0, 1)
		convertErr := in.convert(ctx, source, out, progress)
		removeErr := os.Remove(source) // makes room for the stored image
		err = cmp.Or(convertErr, removeErr)
	}
	if noRoom, ok := errors.AsType[*diskspace.ReserveError](err); ok {
		err = fmt.Errorf("the import was stopped: %w; make room on musterd's host, or remove unused images", noRoom)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("the import took over %s; use muster image add, which allows %s",
			display.Duration(importTimeout), display.Duration(cloud.TimeLimit))
	}
	if err != nil {
		// The converter's messages name a local path and the CLI's flags, which mean nothing in a browser.
		forConsole := strings.NewReplacer(
			uploads+string(filepath.Separator), "",
			"--name", "a name",
			"--arch", "the architecture",
		)
		return i, api.Problemf(api.CodeInvalid, "%s", forConsole.Replace(err.Error()))
	}

	i, blobs, err := image.ReadDir(out)
	if err != nil {
		return i, err
	}
	for n, file := range image.Files(i) {
		progress("storing", int64(n), int64(len(image.Files(i))))
		content, err := blobs.Open(file.Digest)
		if err != nil {
			return i, err
		}
		err = r.api.PutBlob(ctx, file.Digest, file.Size, content)
		content.Close()
		if err != nil {
			return i, err
		}
	}
	return r.api.AddImage(ctx, i, in.replace)
}

// convert reads a cloud image or a SmartOS platform archive from the path source, and writes it as a
// muster image to the directory at the path out.
func (in imageImport) convert(ctx context.Context, source, out string, progress func(string, int64, int64)) error {
	isPlatform, err := cloud.IsPlatform(ctx, source)
	if err != nil {
		return err
	}
	if !isPlatform {
		s := cloud.Source{
			From:        source,
			Out:         out,
			Name:        in.name,
			Arch:        in.arch,
			Checksum:    in.checksum,
			Progress:    progress,
			KeepReserve: true,
		}
		return errorOf(cloud.Import(ctx, s))
	}
	if in.checksum != "" || in.arch != "" {
		return fmt.Errorf("cannot import %s: it is a tar file, and a checksum and an architecture apply only to a cloud image", source)
	}
	return errorOf(cloud.ImportPlatform(ctx, image.Platform{From: source, Out: out, Name: in.name, KeepReserve: true}))
}

// receiveFile stores the request's body in a file with the given name. It gives up if a chunk of the
// body does not arrive within transferTimeout.
func receiveFile(ctx context.Context, r *request, name string) error {
	switch maxBytes, tooLarge, err := r.console.uploadLimit(); {
	case err != nil:
		return err
	case r.ContentLength <= 0:
		return errors.New("the file is empty, or its size is unknown")
	case r.ContentLength > maxBytes:
		return errors.New(tooLarge)
	}
	if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
		return fmt.Errorf("cannot store the upload: %w", err)
	}
	f, err := os.Create(name)
	if err != nil {
		return fmt.Errorf("cannot store the upload: %w", err)
	}
	defer f.Close()
	connection := http.NewResponseController(r.w)
	defer connection.SetReadDeadline(time.Time{})
	const chunkBytes = 256 << 10
	for done := int64(0); done < r.ContentLength; {
		connection.SetReadDeadline(time.Now().Add(transferTimeout))
		n, err := io.CopyN(diskspace.Writer(filepath.Dir(name), f), r.Body, min(chunkBytes, r.ContentLength-done))
		done += n
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			return fmt.Errorf("the upload stopped after %s: %w", display.BinarySize(done), err)
		}
	}
	return f.Close()
}
