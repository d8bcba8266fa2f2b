name: Figures from a GPU
description: Report what examples/free_gpu.ipynb has printed, whether its steps passed or failed.
title: "Figures from a GPU: "
body:
  - type: dropdown
    id: place
    attributes:
      label: Where did it run?
      options:
        - Colab
        - Kaggle
        - A rented machine
        - My own machine
    validations:
      required: true
  - type: textarea
    id: figures
    attributes:
      label: Figures
      description: >-
        Paste the output of the notebook's last cell. Without the notebook, paste that of
        `thinwire --version` and `thinwire selftest --device auto`.
      render: text
    validations:
      required: true
  - type: textarea
    id: remarks
    attributes:
      label: Remarks
      description: Did you change a cell? Was anything slow, unclear or wrong?
