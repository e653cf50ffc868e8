# The image holds one static binary. deploy/build-image.sh builds the binary and the image.
FROM scratch
COPY embermesh /embermesh
ENTRYPOINT ["/embermesh"]
CMD ["--help"]
