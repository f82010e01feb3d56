/* Embeds the HTML status page. */
    .section .rodata
    .global http_status_page_begin
    .hidden http_status_page_begin
    .global http_status_page_end
    .hidden http_status_page_end
http_status_page_begin:
    .incbin STATUS_PAGE
http_status_page_end:
    .section .note.GNU-stack, "", %progbits
